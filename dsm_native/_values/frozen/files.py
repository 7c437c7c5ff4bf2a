"""`open_frozen` and `save_frozen`: frozen values that outlast the program.

Opening a current file takes no lock, and imports none of the code that builds one.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, overload

from dsm_native._base.log import inform, warn
from dsm_native._native import steady_time as time
from dsm_native._native.frozen.frozen import FrozenDict, FrozenList, FrozenSet
from dsm_native._native.parsing import AnyPath, is_path, parse_path
from dsm_native._values.frozen.build_options import BuildOptions
from dsm_native._values.frozen.file_checks import verify_once
from dsm_native._values.frozen.file_format import ExplainingErrors, FrozenFile
from dsm_native._values.frozen.file_origins import Origin, read_origin, remove_origin
from dsm_native._values.frozen.proofs import Proofs
from dsm_native._values.frozen.sources import (
    Record,
    Source,
    discard_changed,
    find_change,
    inspect_sources,
    record_sources,
)
from dsm_native.exceptions import (
    ArgumentTypeError,
    CorruptError,
    DSMError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._values.frozen.drafts import Draft
    from dsm_native._values.frozen.file_writer import Contents
    from dsm_native._values.frozen.source_access import Access

_STALE_RETRIES = 3

K = TypeVar("K")
T = TypeVar("T")
_Sources: TypeAlias = AnyPath | Iterable[AnyPath]
_Progress: TypeAlias = bool | Callable[[int], object] | None


def save_frozen(
    path: AnyPath,
    value: Any,
    *,
    attributes: bool = False,
    exclude: Iterable[str] = (),
    stream: type | None = None,
    progress: _Progress = False,
) -> None:
    """Freeze a value into a file, which `open_frozen` maps.

    The file is replaced atomically, and is read-only. Values that were opened from an earlier file
    stay as they were. The call waits while another process writes the same file.

    Args:
        path: The file. Its directory must exist.
        value: Anything that `freeze` accepts, or a result of it. It stays unchanged.
        attributes: Passed to `freeze`.
        exclude: Passed to `freeze`.
        stream: `dict`, `list` or `set`. The value is then an iterable, and the file holds what
            `FrozenDict`, `FrozenList` or `FrozenSet` makes of it. Each item is written when it is
            produced, so the file may exceed the memory.
        progress: True to show a bar for the items of a stream, or a function to call with 1 for
            each of them.

    Raises:
        KeyTypeError: If a key has an unsupported type.
        ValueTypeError: If a container contains itself, or a part cannot be pickled.
        UsageError: If `stream` is combined with `attributes`, or its value is not iterable.
        SystemCallError: If the file cannot be written. An earlier file stays intact.
    """
    from dsm_native._values.frozen.drafts import claim_draft
    from dsm_native._values.frozen.file_writer import write_draft

    path, options = parse_path("path", path), BuildOptions(attributes, exclude, stream, progress)
    explaining, location = ExplainingErrors("save", path), _make_absolute(path)
    with ExitStack() as stack:
        with explaining:
            while (draft := stack.enter_context(claim_draft(path))) is None:
                stack.close()
        write_draft(draft, explaining, value, options, lambda _: {"version": None, "sources": []})
        with explaining:
            draft.flush()
            _publish(draft, location, path)


def _publish(draft: Draft, location: str, path: str) -> FrozenFile:
    """Put a flushed draft in the place of the file, and record that this copy is intact."""
    file = FrozenFile(draft.path, path)
    draft.publish()
    remove_origin(location)
    file.update_status(location)
    verify_once(file, is_intact=True)
    return file


@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Mapping[K, T] | Iterable[tuple[K, T]]],
    stream: type[dict[Any, Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool | None = None, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenDict[K, T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Iterable[T]],
    stream: type[list[Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool | None = None, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenList[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Iterable[T]],
    stream: type[set[Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool | None = None, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenSet[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], dict[K, T]], attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool | None = None, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenDict[K, T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], list[T]], attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool | None = None, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenList[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], set[T] | frozenset[T]],
    attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool | None = None, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenSet[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], T], attributes: bool = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool | None = None, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> T: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: None = None, attributes: bool = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool | None = None, stream: type | None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> Any: ...  # fmt: skip
def open_frozen(
    path: AnyPath,
    *,
    build: Callable[[], Any] | None = None,
    sources: _Sources = (),
    version: str | None = None,
    attributes: bool = False,
    exclude: Iterable[str] = (),
    allow_pickle: bool = False,
    verify: bool | None = None,
    stream: type | None = None,
    progress: _Progress = False,
    by_path: bool = False,
    readahead: bool = True,
) -> Any:
    """Map a frozen file, and return what `freeze` gives for its value.

    All processes that open the file share one copy in the page cache. If the file is missing or out
    of date, one process calls `build` and saves its result, and the others wait for that.

    Args:
        path: The frozen file. No other kind of file is ever replaced.
        build: A function without arguments that returns the value. The file is out of date after
            a change of it, or of the code and data that it reaches by name.
        sources: The files and directories that `build` reads. The frozen file is out of date if a
            file among them has changed, appeared or vanished, or is passed by another path. The
            modules that define stored classes count without being listed.
        version: A string that stands for all code and settings, for those modules, and for the
            paths of the sources. The file is out of date if it was built with another one. Without
            `build`, only the `sources` and the `version` that you pass are checked.
        attributes: Passed to `freeze` with the result of `build`. A change causes a new build.
        exclude: Passed to `freeze` with the result of `build`. A change causes a new build.
        allow_pickle: Whether the file may hold any instance, and so run any code. Built-in
            containers and scalars, numeric arrays, dates, `Decimal` and `UUID` do not need it.
        verify: Whether to check all bytes first. By default, each copy of the file is checked once.
            With False, reads check each block, except for the elements of large arrays.
        stream: `dict`, `list` or `set`, if `build` returns an iterable of the items. As with
            `save_frozen`, the file may then exceed the memory. A change causes a new build.
        progress: True to show a bar during a streamed build, or a function as for `save_frozen`.
        by_path: Whether the pickle of a frozen container holds only the file's path, as joblib and
            the standard pools need. The receiver must find the same file there.
        readahead: False to read only the needed pages from the disk. That speeds up random lookups
            in a file that is not cached, and slows down scans.

    Returns:
        A `FrozenDict`, `FrozenList` or `FrozenSet`, or an object of the value's own type.

    Raises:
        FileNotFoundError: If a source is missing, or the file is and there is no `build`.
        UsageError: If the file is not a frozen file, or is out of date and there is no `build`.
        CorruptError: If the file is truncated or corrupt, and there is no `build`.
        NewerFormatError: If only a later release can read the file.
        ValueTypeError: If the file needs `allow_pickle`.
        SystemCallError: If the file cannot be read or written.
    """
    if build is not None and not callable(build):
        raise ArgumentTypeError(
            f"build must be a function that returns the value, not a {type(build).__name__}; "
            "use save_frozen() for a value"
        )
    if version is not None and not isinstance(version, str):
        raise ArgumentTypeError(f"version must be a str or None, not {version!r}")
    for name, option in ("by_path", by_path), ("readahead", readahead):
        if type(option) is not bool:
            raise ArgumentTypeError(f"{name} must be True or False, not {option!r:.80}")
    request = _Request(parse_path("path", path), _parse_sources(sources), version)
    request.options = BuildOptions(attributes, exclude, stream, progress)
    request.allow_pickle, request.verify = allow_pickle, verify
    request.by_path, request.readahead = by_path, readahead
    request.listing = sources
    return _retry_stale(request.open) if build is None else request.open_or_build(build)


def _parse_sources(sources: Any) -> dict[str, str]:
    """Return each source as it was passed, by its absolute path."""
    if type(sources) is not list and is_path(sources):
        sources = [sources]
    if not isinstance(sources, Iterable):
        raise ArgumentTypeError(f"sources must be a list of paths, not {sources!r}")
    return {_make_absolute(path := parse_path("a source", it)): path for it in sources}


def _make_absolute(path: str) -> str:
    """`build` may change the working directory. `abspath` would misread `link/..`."""
    return path if path.startswith("/") else f"{os.getcwd().removesuffix('/')}/{path}"


def _find_inner_move(sources: list[Source], manifest: dict[str, Any]) -> str | None:
    """The paths within a directory are a part of its content."""
    for source in sources if manifest["places"] else ():
        if source.layout is not None and all(it[1] != source.layout for it in manifest["places"]):
            return f"a file has moved within {source.path!r}"
    return None


def _retry_stale(read: Callable[[], T]) -> T:
    """On NFS, a read fails if another host has just replaced the file. The next one finds it."""
    for _ in range(_STALE_RETRIES):
        try:
            return read()
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
    return read()


class _Request:
    """One call of `open_frozen`."""

    options: BuildOptions
    allow_pickle: bool
    verify: bool | None
    by_path: bool
    readahead: bool
    listing: object  # the argument `sources`
    _origin: Origin

    def __init__(self, path: str, sources: dict[str, str], version: str | None) -> None:
        self._path, self._location = path, _make_absolute(path)
        self._sources, self._version = sources, version and str.__str__(version)
        self._reason = ""  # for which the last check has called for a build
        self._failure: Exception | None = None  # if that check could not load the file
        self._foreign: dict[str, Any] | None = None  # its manifest, if the modules differ

    def open(self) -> Any:
        """Return the value of a file that must be current."""
        with ExplainingErrors("open", self._path):
            file = FrozenFile(self._location, self._path)
            if change := self._find_passed_change(file):
                raise UsageError(
                    f"cannot open the frozen file {self._path!r}: {change}; pass `build` to build "
                    "it again"
                )
        return self._load(file)

    def open_or_build(self, build: Callable[[], Any]) -> Any:
        """Return the value, after this process or another one has built a current file."""
        self._origin = Origin(build, self._sources)
        while not (found := self._try_current()):
            if found := self._try_build(build):
                break
        return found[0]

    def _find_passed_change(self, file: FrozenFile) -> str | None:
        """Check only the arguments that a call without `build` has passed."""
        manifest = file.manifest
        if self._version not in (None, manifest["version"]):
            return f"it has version {manifest['version']!r} instead of {self._version!r}"
        if not self._sources:
            return None
        sources = inspect_sources(self._sources, self._location, manifest)
        change = find_change(sources, manifest["sources"], proofs := Proofs(self._location))
        proofs.save(file.count_sources())
        return change or _find_inner_move(sources, manifest)

    def _find_change(self, file: FrozenFile) -> str | None:
        manifest, proofs = file.manifest, Proofs(self._location)
        if manifest["version"] != self._version:
            return f"it has version {manifest['version']!r} instead of {self._version!r}"
        if not self.options.match(manifest):
            return "it was built with other options"
        if manifest["is_suspect"]:
            return "it is empty, and was built with an iterator as `sources`"
        sources = inspect_sources(self._sources, self._location, manifest)
        origin = read_origin(file) if self._version is None or manifest["paths"] else None
        change = self._find_source_change(file, sources, origin, proofs)
        if change := change or self._find_code_change(file, origin, proofs):
            return change
        if self._version is None and origin is None:
            self._origin.adopt(file, self._origin.infer_paths(file, sources))
        proofs.save(file.count_sources())
        return None

    def _find_source_change(
        self, file: FrozenFile, sources: list[Source], origin: dict[str, Any] | None, proofs: Proofs
    ) -> str | None:
        if len(sources) != len(records := file.manifest["sources"]):
            return f"it was built from {len(records)} sources instead of {len(sources)}"
        if self._version is None:
            paths = origin["paths"] if origin else self._origin.infer_paths(file, sources)
            if change := self._origin.find_move(sources, paths):
                return change
        return _find_inner_move(sources, file.manifest) or find_change(sources, records, proofs)

    def _find_code_change(
        self, file: FrozenFile, origin: dict[str, Any] | None, proofs: Proofs
    ) -> str | None:
        manifest = file.manifest
        if self.allow_pickle and manifest["modules"] and self._version is None:
            from dsm_native._values.frozen.source_modules import find_module_change

            if change := find_module_change(manifest["modules"], proofs):
                self._foreign = self._foreign or manifest
                return change
        if manifest["code_changed_ns"] is not None:
            from dsm_native._values.fingerprints.old_code import has_newer_code

            if has_newer_code(self._location, manifest["code_changed_ns"]):
                return "it was built by a process that may have run older code"
        if origin is None or (recorded := origin["fingerprint"]) is None:
            return None
        is_same = self._origin.has_same_code(file, recorded, proofs)
        return None if is_same else self._origin.explain_change(origin["labels"])

    def _find_spare(self) -> FrozenFile | None:
        if self._foreign is None:
            return None
        from dsm_native._values.frozen.spares import open_spares

        spares = open_spares(self._location, self._path)
        return next((it for it in spares if not self._find_change(it)), None)

    def _load(self, file: FrozenFile, is_own: bool = False) -> Any:
        with ExplainingErrors("open", self._path):
            if self.verify:
                file.verify()
            elif self.verify is None and not is_own:
                verify_once(file)
            memory = file.map(self.readahead)
        image = file.open_image(memory, self.allow_pickle)
        if self.by_path:
            from dsm_native._values.frozen.path_references import refer_to_file

            options = self.allow_pickle, self.readahead, self.verify is None or bool(self.verify)
            image.reference = refer_to_file(file, *options)
        return file.load(memory, image, self.allow_pickle)

    def _try_current(self) -> list[Any]:
        """Return a list with the value, or an empty one if the file must be built."""
        return _retry_stale(self._find_current)

    def _find_current(self) -> list[Any]:
        self._failure = self._foreign = None
        self._reason = "it is missing"
        try:
            with ExplainingErrors("open", self._path):
                try:
                    file = FrozenFile(self._location, self._path)
                except FileNotFoundError:
                    return []
                if change := self._find_change(file):
                    self._reason = change
                    if (spare := self._find_spare()) is None:
                        return []
                    file, self._foreign = spare, None
        except CorruptError as error:
            self._failure = error
            return []
        try:
            return [self._load(file)]
        except CorruptError as error:
            self._failure = error
        except (DSMError, MemoryError):
            raise
        except Exception as error:  # a pickle can raise anything
            self._failure = error
        return []

    def _try_build(self, build: Callable[[], Any]) -> list[Any]:
        """Return a list with the value, or an empty one after waiting for another process."""
        from dsm_native._values.frozen.build_memory import read_private_bytes, release_growth
        from dsm_native._values.frozen.drafts import claim_draft

        explaining = ExplainingErrors("build", self._path)
        with ExitStack() as stack:
            try:
                with explaining:
                    access = _retry_stale(self._find_access)
                    draft = stack.enter_context(claim_draft(self._location, access))
                    if draft is None:
                        stack.close()
                        return []
            except PermissionError as error:
                if self._failure is not None:
                    raise self._failure from error
                error.add_note(f"the file must be built, because {self._reason}")
                raise
            if found := self._try_current():  # another process has just finished
                return found
            started, reason = time.monotonic(), self._report_failure() or self._reason
            inform("open_frozen() builds %r, because %s", self._path, reason)
            bytes_before = read_private_bytes()
            is_empty = self._write(draft, build)
            with explaining:
                draft.flush()
                if is_empty and self._must_stay():
                    inform("open_frozen() keeps %r, because the result is empty", self._path)
                    self.by_path = False  # the path has another value
                    return [self._load(FrozenFile(draft.path, self._path), is_own=True)]
            # Another host may have finished first. Its jobs could lose a file that we replace.
            if not (draft.is_overtaken() and (found := self._try_current())):
                with explaining:
                    file = _publish(draft, self._location, self._path)
        release_growth(bytes_before)
        seconds = time.monotonic() - started
        inform("open_frozen() has built %r in %.2f s, because %s", self._path, seconds, reason)
        return found or [self._load(file, is_own=True)]

    def _find_access(self) -> Access:
        from dsm_native._values.frozen.source_access import find_access

        sources = inspect_sources(self._sources, self._location)
        return find_access((path for it in sources for path in it.list_files()), self._location)

    def _write(self, draft: Draft, build: Callable[[], Any]) -> bool:
        """Fill the draft. Return whether the value is an empty container."""
        from dsm_native._values.frozen.file_writer import write_draft
        from dsm_native._values.frozen.spares import update_spares

        is_empty = False

        def describe(contents: Contents) -> dict[str, Any]:
            nonlocal is_empty
            if (is_empty := contents.is_empty()) and sources and is_iterator:
                raise self._refuse_iterator("`build` has returned no items")
            if end_build and not end_build():  # other code has changed its data meanwhile
                code["fingerprint"] = 0, None
            origin = self._describe_origin(contents, sources, records)
            environments = update_spares(self._location, draft, self._foreign, origin["modules"])
            return origin | code | {"environments": environments}

        def read_sources() -> tuple[list[Source], list[Record]]:
            return (found := inspect_sources(self._sources, self._location)), record_sources(found)

        is_iterator = isinstance(self.listing, Iterator)
        if (
            is_iterator
            and self._version is None
            and id(self.listing) in self._origin.code.watch.parts
        ):
            raise self._refuse_iterator("`build` uses it too")
        code: dict[str, Any] = {"fingerprint": None}
        if self._version is None:
            code = {"fingerprint": self._origin.hash_code(), "labels": self._origin.list_labels()}
        with (explaining := ExplainingErrors("build", self._path)):
            sources, records = _retry_stale(read_sources)
        with self._origin.watch_build() if self._version is None else nullcontext() as end_build:
            write_draft(draft, explaining, build(), self.options, describe)
        return is_empty

    def _refuse_iterator(self, sign: str) -> UsageError:
        return UsageError(
            f"cannot build the frozen file {self._path!r}: open_frozen() has used up the iterator "
            f"in `sources`, and {sign}; pass a directory or a list as `sources`"
        )

    def _must_stay(self) -> bool:
        """Return whether the file has items and the same sources, so it may be their only copy."""
        with suppress(FileNotFoundError, CorruptError):
            file = FrozenFile(self._location, self._path)
            sources = inspect_sources(self._sources, self._location, file.manifest)
            origin, proofs = read_origin(file), Proofs(self._location)
            return file.has_items() and not self._find_source_change(file, sources, origin, proofs)
        return False

    def _report_failure(self) -> str | None:
        """Log why the old file cannot be loaded, and release it. Return a reason for the build."""
        reason = None if self._failure is None else "it cannot be loaded"
        if isinstance(self._failure, CorruptError):
            warn("open_frozen() builds a corrupt file again: %s", self._failure)
        elif self._failure is not None:
            warn(
                "open_frozen() builds %r again, because it cannot be unpickled: %s",
                self._path, repr(self._failure),
            )  # fmt: skip
        self._failure = None
        return reason

    def _describe_origin(
        self, contents: Contents, sources: list[Source], records: list[Record]
    ) -> dict[str, Any]:
        """Return the keys of the manifest that say when a finished build is out of date."""
        from dsm_native._values.fingerprints.old_code import date_old_code
        from dsm_native._values.frozen.source_modules import record_modules

        for source in discard_changed(sources, records, self._location):
            warn(
                "%r has changed during the build of %r, so the next open_frozen() builds that file "
                "again; list no file that `build` writes", source, self._path,
            )  # fmt: skip
        listed = [path for source in sources for path in source.list_files()]
        modules = []
        if self._version is None:
            modules = record_modules(contents.list_globals())
            listed += self._origin.code.source_files
        return {
            "version": self._version,
            "sources": records,
            "directory": os.path.dirname(os.path.normpath(self._location)),
            "places": [(os.path.normpath(source.path), source.layout) for source in sources],
            "paths": self._origin.list_paths(sources),
            "modules": modules,
            "code_changed_ns": date_old_code(self._location, listed, [it[1] for it in modules]),
        }
