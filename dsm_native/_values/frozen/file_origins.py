"""Decides whether a frozen file was built by the same code, and from the same paths.

A file of `save_frozen` or of a release before 0.9.0 records neither. Its first open with `build`
stores both in a hidden file, so that later changes count.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from dsm_native._native.frozen.frozen import hash_bytes
from dsm_native._values.fingerprints.bytecode import hash_text, summarize
from dsm_native._values.fingerprints.fingerprint import Fingerprint
from dsm_native._values.frozen.file_format import FrozenFile
from dsm_native._values.frozen.proofs import (
    Proofs,
    hash_fields,
    locate_beside,
    read_hidden,
    write_hidden,
)
from dsm_native._values.frozen.sources import Source

_SUFFIX = ".origin.stamps"  # earlier releases ignore this ending among their sources
_LABELS_MAX, _LABEL_CHARACTERS_MAX, _NAMED_MAX = 400, 120, 3


class Origin:
    """The `build` and the sources of one call of `open_frozen`.

    Args:
        build: The function.
        passed: By its absolute path, each source as the program has passed it.
    """

    def __init__(self, build: Callable[[], Any], passed: dict[str, str]) -> None:
        self._build, self._passed = build, passed
        self._code: Fingerprint | None = None
        self._fingerprint: tuple[int, int | None] | None = None

    @property
    def code(self) -> Fingerprint:
        """The fingerprint of `build`, as of the first use."""
        if self._code is None:
            self._code = Fingerprint(self._build)
        return self._code

    def hash_code(self) -> tuple[int, int | None]:
        """Return the hashes of the compiled code and of its source, as of the first call."""
        self._fingerprint = self._fingerprint or (self.code.digest, self._hash_source())
        return self._fingerprint

    def _hash_source(self) -> int | None:
        from dsm_native._values.fingerprints.syntax import Sources

        digest = self.code.hash_with((sources := Sources()).hash_code)
        return digest if sources.is_complete else None

    @contextmanager
    def watch_build(self) -> Iterator[Callable[[], bool]]:
        """Yield a function that ends the build. It returns False if other code changed data."""
        watch = self.code.watch
        end = functools.cache(functools.partial(watch.end_call, watch.start_call(), None))
        try:
            yield end
        finally:
            end()

    def list_labels(self) -> str:
        """Return a line for each variable and definition: a short hash, and its label."""
        codes: dict[str, int] = {}
        digests = [(label, summarize(it).digest) for label, it in self.code.codes]
        for label, description in (it for it in self.code.labeled + digests if it[0]):
            label = label.encode("unicode_escape").decode()[:_LABEL_CHARACTERS_MAX]
            if label in codes or len(codes) < _LABELS_MAX:
                codes[label] = hash_text(ascii((codes.get(label), description)))
        return "\n".join(f"{code & 0xFFFF:04x}{label}" for label, code in codes.items())

    def explain_change(self, recorded: str | None) -> str:
        """Name the differences from a result of `list_labels`."""
        old, new = (recorded or "").splitlines(), self.list_labels().splitlines()
        # An argument's description has the numbers of definitions, so it comes last.
        new.sort(key=lambda it: it[4:].startswith("an argument"))
        changed = [it[4:] for it in new if it not in old]
        known = {it[4:] for it in old}
        names = [it for it in changed if it in known] or changed
        if recorded is None or not names:
            return "`build`, or the code or data that it uses, has changed"
        more = f" and {len(names) - _NAMED_MAX} more" * (len(names) > _NAMED_MAX)
        return f"{', '.join(names[:_NAMED_MAX])}{more} {'have' if names[1:] else 'has'} changed"

    def _get_path(self, source: Source) -> str:
        if (path := self._passed.get(source.path)) is None:  # the log of a database
            database = self._passed.get(source.path.removesuffix("-wal"))
            path = f"{database}-wal" if database else source.name  # or that of a link's target
        return os.path.normpath(path)

    def list_paths(self, sources: list[Source]) -> list[str | None]:
        """Return each source as it was passed, or None for the file of a loaded module."""
        from dsm_native._values.fingerprints.old_code import list_loaded_files

        loaded = list_loaded_files()

        def is_code(path: str) -> bool:
            files = loaded.get(os.path.basename(path), {}).values()
            return any(os.path.realpath(it) == os.path.realpath(path) for it in files)

        return [None if is_code(it.path) else self._get_path(it) for it in sources]

    def find_move(self, sources: list[Source], paths: list[str | None]) -> str | None:
        """Describe a difference from a result of `list_paths`."""
        for source, path in zip(sources, paths, strict=True):
            if path not in (None, self._passed.get(source.path)) and path != self._get_path(source):
                return f"it was built from {path!r} instead of {self._get_path(source)!r}"
        return None

    def has_same_code(self, file: FrozenFile, recorded: Any, proofs: Proofs) -> bool:
        """Compare with a result of `hash_code`, which may be from another version of Python."""
        if recorded[0] == self.code.digest:
            return True
        if recorded[1] is None:
            return False
        if proofs.has(proof := hash_fields("code", file.code, self.code.digest)):
            return True
        if is_same := bool(recorded[1] == self.hash_code()[1]):
            proofs.add(proof)
        return is_same

    def infer_paths(self, file: FrozenFile, sources: list[Source]) -> list[str | None]:
        """Return the `paths` of a file that has only the absolute ones, or not even those."""
        manifest, paths = file.manifest, self.list_paths(sources)
        for index, (source, path) in enumerate(zip(sources, paths, strict=True)):
            if not manifest["places"]:
                if path is not None and (name := manifest["sources"][index][0]) != source.name:
                    paths[index] = name
            elif path is not None:
                old, new = manifest["places"][index][0], os.path.normpath(source.path)
                if not (
                    old == new
                    or old.endswith(f"/{path}")
                    or os.path.relpath(old, manifest["directory"])
                    == os.path.relpath(new, os.path.dirname(file.location))
                ):
                    paths[index] = old
        return paths

    def adopt(self, file: FrozenFile, paths: list[str | None]) -> None:
        """Record that a file without a fingerprint has this origin."""
        fields = f"{file.code} {self.list_labels()}", *self.hash_code(), *paths
        data = os.fsencode("\0".join("" if it is None else str(it) for it in fields))
        checksum = b"%016x" % hash_bytes(data)
        write_hidden(file.location, _SUFFIX, checksum + data, file.status.st_mode & 0o444)


def read_origin(file: FrozenFile) -> dict[str, Any] | None:
    """Return a dict with the `fingerprint`, the `labels` and the `paths` of a file, or None."""
    manifest = file.manifest
    if manifest["paths"] is not None:
        return manifest
    for data in read_hidden(file.location, _SUFFIX):
        if data.startswith(b"%016x" % hash_bytes(data[16:])) and data.count(b"\0") >= 2:
            start, compiled, portable, *paths = os.fsdecode(data[16:]).split("\0")
            code, _, labels = start.partition(" ")
            if code == str(file.code):
                return {
                    "fingerprint": (int(compiled), int(portable) if portable else None),
                    "labels": labels or None,
                    "paths": [path or None for path in paths],
                }
    return None


def remove_origin(location: str) -> None:
    """Remove the hidden origin of a file that has been replaced."""
    with suppress(OSError):
        os.unlink(locate_beside(location, _SUFFIX))
