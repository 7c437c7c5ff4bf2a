"""`open_frozen` and `save_frozen`: frozen values that outlast the program.

Opening a current file takes no lock, and imports none of the code that builds one.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, overload

from dsm_native._base.log import inform, warn
from dsm_native._frozen.build_options import BuildOptions
from dsm_native._frozen.file_format import ExplainingErrors, FrozenFile
from dsm_native._frozen.sources import (
    Comparison,
    Record,
    Source,
    discard_changed,
    inspect_sources,
    record_sources,
)
from dsm_native._native import steady_time as time
from dsm_native._native.frozen.frozen import FrozenDict, FrozenList, FrozenSet
from dsm_native._native.parsing import AnyPath, is_path, parse_path
from dsm_native.exceptions import (
    ArgumentTypeError,
    CorruptError,
    DSMError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._frozen.drafts import Draft
    from dsm_native._frozen.file_writer import Contents

_STALE_RETRIES = 3

K = TypeVar("K")
T = TypeVar("T")
_Sources: TypeAlias = AnyPath | Iterable[AnyPath]
_Progress: TypeAlias = bool | Callable[[int], object] | None


class _EmptyBuildError(Exception):
    """Stops a build whose empty result would replace data."""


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
    from contextlib import ExitStack

    from dsm_native._frozen.drafts import claim_draft
    from dsm_native._frozen.file_writer import write_draft

    path, options = parse_path("path", path), BuildOptions(attributes, exclude, stream, progress)
    explaining = ExplainingErrors("save", path)
    with ExitStack() as stack:
        with explaining:
            while (draft := stack.enter_context(claim_draft(path))) is None:
                stack.close()
        write_draft(draft, explaining, value, options, lambda _: {"version": None, "sources": []})
        with explaining:
            draft.flush()
            draft.publish()


@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Mapping[K, T] | Iterable[tuple[K, T]]],
    stream: type[dict[Any, Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool = False, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenDict[K, T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Iterable[T]],
    stream: type[list[Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool = False, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenList[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], Iterable[T]],
    stream: type[set[Any]], sources: _Sources = (), version: str | None = None,
    allow_pickle: bool = False, verify: bool = False, progress: _Progress = False,
    by_path: bool = False, readahead: bool = True,
) -> FrozenSet[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], dict[K, T]], attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool = False, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenDict[K, T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], list[T]], attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool = False, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenList[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], set[T] | frozenset[T]],
    attributes: Literal[False] = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool = False, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> FrozenSet[T]: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: Callable[[], T], attributes: bool = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool = False, stream: None = None,
    progress: _Progress = False, by_path: bool = False, readahead: bool = True,
) -> T: ...  # fmt: skip
@overload
def open_frozen(
    path: AnyPath, *, build: None = None, attributes: bool = False,
    sources: _Sources = (), version: str | None = None, exclude: Iterable[str] = (),
    allow_pickle: bool = False, verify: bool = False, stream: type | None = None,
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
    verify: bool = False,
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
        build: A function without arguments that returns the value.
        sources: The files and directories that `build` reads. The frozen file is out of date if a
            file among them has changed, moved, appeared or vanished. Add `__file__` to include the
            code of `build`. The modules that define stored classes count without being listed.
        version: The file is out of date if it was built with another string. Without `build`, only
            the `sources` and the `version` that you pass are checked.
        attributes: Passed to `freeze` with the result of `build`. A change causes a new build.
        exclude: Passed to `freeze` with the result of `build`. A change causes a new build.
        allow_pickle: Whether the file may hold any instance, and so run any code. Built-in
            containers and scalars, numeric arrays, dates, `Decimal` and `UUID` do not need it.
        verify: Whether to check all bytes first. Otherwise each block is checked at its first read,
            except for the elements of large arrays.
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
    request.has_iterator = isinstance(sources, Iterator)
    return _retry_stale(request.open) if build is None else request.open_or_build(build)


def _parse_sources(sources: Any) -> list[str]:
    if is_path(sources):
        sources = [sources]
    if not isinstance(sources, Iterable):
        raise ArgumentTypeError(f"sources must be a list of paths, not {sources!r}")
    return [_make_absolute(parse_path("a source", path)) for path in sources]


def _make_absolute(path: str) -> str:
    """`build` may change the working directory. `abspath` would misread `link/..`."""
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)


def _list_places(sources: list[Source]) -> list[tuple[str, int | None]]:
    return [(os.path.normpath(source.path), source.layout) for source in sources]


def _retry_stale(read: Callable[[], T]) -> T:
    """On NFS, a read fails if another host has just replaced the file. The next one finds it."""
    for _ in range(_STALE_RETRIES):
        try:
            return read()
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
    return read()


def _list_build_failures() -> tuple[type[BaseException], ...]:
    """A `build` may exit without its input, but the exit of a signal handler must take effect."""
    import signal

    handlers = filter(callable, map(signal.getsignal, signal.valid_signals()))
    has_handler = any(it is not signal.default_int_handler for it in handlers)
    return (Exception,) if has_handler else (Exception, SystemExit)


class _Request:
    """One call of `open_frozen`."""

    options: BuildOptions
    allow_pickle: bool
    verify: bool
    by_path: bool
    readahead: bool
    has_iterator: bool  # whether `sources` is an iterator, which `build` would find empty

    def __init__(self, path: str, sources: list[str], version: str | None) -> None:
        self._path, self._location = path, _make_absolute(path)
        self._sources, self._version = sources, version and str.__str__(version)
        self._directory = os.path.dirname(os.path.normpath(self._location))
        self._reason = ""  # for which the last check has called for a build
        # That check has found either a file that cannot be loaded, or one that may still serve.
        self._failure: Exception | None = None
        self._fallback: tuple[FrozenFile, str] | None = None
        self._foreign: dict[str, Any] | None = None  # its manifest, if only the modules differ

    def open(self) -> Any:
        """Return the value of a file that must be current."""
        with ExplainingErrors("open", self._path):
            file = FrozenFile(self._location, self._path)
            if change := self._find_change(file, can_build=False):
                raise UsageError(
                    f"cannot open the frozen file {self._path!r}: {change}; pass `build` to build "
                    "it again"
                )
        return self._load(file)

    def open_or_build(self, build: Callable[[], Any]) -> Any:
        """Return the value, after this process or another one has built a current file."""
        while not (found := self._try_current()):
            if found := self._try_build(build):
                break
        return found[0]

    def _find_change(self, file: FrozenFile, can_build: bool) -> str | None:
        manifest = file.manifest
        if manifest["version"] != self._version and (can_build or self._version is not None):
            return f"it has version {manifest['version']!r} instead of {self._version!r}"
        if can_build and not self.options.match(manifest):
            return "it was built with other options"
        sources = inspect_sources(self._sources, self._location, manifest)
        comparison = Comparison(self._location)
        if change := comparison.find_change(sources, manifest["sources"], is_complete=can_build):
            return change
        change = self._find_move(manifest, sources, can_build)
        if not change and can_build and self.allow_pickle and manifest["modules"]:
            from dsm_native._frozen.source_modules import find_module_change

            if change := find_module_change(manifest["modules"], comparison):
                self._foreign = self._foreign or manifest
        if not change and can_build and manifest["code_changed_ns"] is not None:
            from dsm_native._frozen.old_code import has_newer_code

            if has_newer_code(self._location, manifest["code_changed_ns"]):
                change = "it was built by a process that may have run older code"
        if can_build and manifest["is_suspect"] and not self.has_iterator:
            change = "it is empty, and was built with an iterator as `sources`"
        if change:
            self._fallback = self._fallback or (file, change)
        else:
            comparison.save_proofs(len(manifest["sources"]) + len(manifest["modules"]))
        return change

    def _find_move(
        self, manifest: dict[str, Any], sources: list[Source], can_build: bool
    ) -> str | None:
        if not (old := manifest["places"]) or old == (new := _list_places(sources)):
            return None
        layouts = {None, *(layout for _, layout in old)}
        for path, layout in new:
            if layout not in layouts:
                return f"a file has moved within {path!r}"
        if not can_build:
            return None
        from dsm_native._frozen.source_moves import find_moved

        moves = [(before[0], after[0]) for before, after in zip(old, new, strict=True)]
        moved = find_moved((manifest["directory"], self._directory), moves)
        return moved and f"a source has moved to {moved!r}"

    def _find_spare(self) -> FrozenFile | None:
        if self._foreign is None:
            return None
        from dsm_native._frozen.spares import open_spares

        spares = open_spares(self._location, self._path)
        return next((it for it in spares if not self._find_change(it, can_build=True)), None)

    def _load(self, file: FrozenFile, location: str | None = None) -> Any:
        with ExplainingErrors("open", self._path):
            if self.verify:
                file.verify()
            memory = file.map(self.readahead)
        image = file.open_image(memory, self.allow_pickle)
        if self.by_path:
            from dsm_native._frozen.path_references import refer_to_file

            options = self.allow_pickle, self.readahead
            image.reference = refer_to_file(file, location or file.location, *options)
        return file.load(memory, image, self.allow_pickle)

    def _try_current(self) -> list[Any]:
        """Return a list with the value, or an empty one if the file must be built."""
        return _retry_stale(self._find_current)

    def _find_current(self) -> list[Any]:
        self._failure = self._fallback = self._foreign = None
        self._reason = "it is missing"
        try:
            with ExplainingErrors("open", self._path):
                try:
                    file = FrozenFile(self._location, self._path, may_build=True)
                except FileNotFoundError:
                    return []
                if change := self._find_change(file, can_build=True):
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
        from contextlib import ExitStack

        from dsm_native._frozen.build_memory import read_private_bytes, release_growth
        from dsm_native._frozen.drafts import claim_draft

        explaining = ExplainingErrors("build", self._path)
        with ExitStack() as stack:
            try:
                with explaining:
                    draft = stack.enter_context(claim_draft(self._location, is_build=True))
                    if draft is None:
                        stack.close()
                        return []
            except PermissionError as error:
                return [self._load_fallback(error)]
            if found := self._try_current():  # another process has just finished
                return found
            started, reason = time.monotonic(), self._report_failure() or self._reason
            inform("open_frozen() builds %r, because %s", self._path, reason)
            bytes_before = read_private_bytes()
            if found := self._write(draft, build):
                return found
            with explaining:
                draft.flush()
            # Another host may have finished first. Its jobs could lose a file that we replace.
            if not (draft.is_overtaken() and (found := self._try_current())):
                with explaining:
                    file = FrozenFile(draft.path, self._path)
                    draft.publish()
        release_growth(bytes_before)
        seconds = time.monotonic() - started
        inform("open_frozen() has built %r in %.2f s, because %s", self._path, seconds, reason)
        return found or [self._load(file, self._location)]

    def _write(self, draft: Draft, build: Callable[[], Any]) -> list[Any]:
        """Fill the draft. Return a list with the old value if that must serve instead."""
        from functools import partial

        from dsm_native._frozen.file_writer import write_draft
        from dsm_native._frozen.spares import update_spares

        def describe(contents: Contents) -> dict[str, Any]:
            if fallback and contents.has_lost_data(partial(self._load, fallback[0])):
                raise _EmptyBuildError
            origin = self._describe_origin(contents, sources, records)
            environments = update_spares(self._location, draft, self._foreign, origin["modules"])
            return origin | {"environments": environments}

        def read_sources() -> tuple[list[Source], list[Record]]:
            return (found := inspect_sources(self._sources, self._location)), record_sources(found)

        fallback, self._fallback = self._fallback, None
        with (explaining := ExplainingErrors("build", self._path)):
            sources, records = _retry_stale(read_sources)
        failures = _list_build_failures() if fallback else ()
        try:
            write_draft(draft, explaining, build(), self.options, describe)
        except failures as error:
            if fallback and (found := self._try_old(*fallback, error)):
                return found
            raise
        return []

    def _try_old(self, file: FrozenFile, change: str, error: BaseException) -> list[Any]:
        """Return a list with the old value after a failed build. It may be the only copy."""
        if file.manifest["is_suspect"]:
            return []
        try:
            value = self._load(file)
        except Exception:  # the error of the build says more
            return []
        outcome = "gave an empty value"
        if type(error) is not _EmptyBuildError:
            outcome = f"raised {type(error).__name__}: {error}"
        warn(
            "open_frozen() uses %r although %s, because the new build %s; repair `build`, omit it "
            "to accept the file, or delete the file", self._path, change, outcome,
            once=(self._location, change),
        )  # fmt: skip
        return [value]

    def _load_fallback(self, denial: PermissionError) -> Any:
        """Return the value in a read-only directory, if the contents of its sources are current."""
        if self._failure is not None and not isinstance(self._failure, CorruptError):
            raise self._failure
        if self._fallback is None:
            raise denial
        file, change = self._fallback
        value = self._load(file)
        warn(
            "open_frozen() uses %r although %s; the directory is read-only, so build the file "
            "again where it is writable", self._path, change, once=(self._location, change),
        )  # fmt: skip
        return value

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
        from dsm_native._frozen.old_code import date_old_code
        from dsm_native._frozen.source_modules import record_modules

        for source in discard_changed(sources, records, self._location):
            warn(
                "%r has changed during the build of %r, so the next open_frozen() builds that file "
                "again; list no file that `build` writes", source, self._path,
            )  # fmt: skip
        if is_suspect := self.has_iterator and bool(sources) and contents.is_empty():
            warn(
                "the build of %r gave an empty value, and open_frozen() had used up the iterator "
                "in `sources` before it; pass a directory or a list as `sources`", self._path,
            )  # fmt: skip
        modules = record_modules(contents.list_globals())
        listed = [path for source in sources for path in source.list_files()]
        return {
            "version": self._version,
            "sources": records,
            "directory": self._directory,
            "places": _list_places(sources),
            "modules": modules,
            "code_changed_ns": date_old_code(self._location, listed, [it[1] for it in modules]),
            "is_suspect": is_suspect,
        }
