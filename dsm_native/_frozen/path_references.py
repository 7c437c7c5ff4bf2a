"""Pickles the views of `open_frozen(by_path=True)` as the path of their file.

The hash in the file's header identifies its content, so an equal copy on another host serves too.
A receiver retains its latest files, and so maps each once. Any thread may call these functions, and
a race at most maps a file twice. Stored pickles name `load_image`, which must keep its module, name
and parameters.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from dsm_native._base.log import warn
from dsm_native._frozen.file_format import ExplainingErrors, FrozenFile
from dsm_native._native.frozen.frozen import Image, StandIn
from dsm_native._native.values.pickles import expect_path_views, is_copying
from dsm_native.exceptions import DSMError, UsageError

RETAINED_FILES_MAX = 64  # each has a descriptor
_COPIED_BYTES_WARNING = 1 << 20

# By path and options: the hash and the image. The most recently used one is last.
_retained: dict[tuple[str, bool, bool], tuple[int, Image]] = {}


class PathReference:
    """Stands for the image of one file in a pickle. `fields` are the arguments of this class."""

    def __init__(
        self, location: str, code: int, allow_pickle: bool, readahead: bool, names: list[str]
    ) -> None:
        self.fields = location, code, allow_pickle, readahead, names
        self._checked: tuple[int, int] | None = None
        expect_path_views()

    def __reduce__(self) -> tuple[Any, ...]:
        location, code, allow_pickle, readahead, names = self.fields
        self._check_file(location, code)
        found = {name: getattr(sys.modules["__main__"], name, None) for name in names}
        definitions = {name: it for name, it in found.items() if _is_named(it, name)}
        return load_image, (location, code, allow_pickle, readahead, definitions)

    def _check_file(self, location: str, code: int) -> None:
        """Raise in the sender too. A standard pool waits forever if a worker cannot unpickle."""
        with ExplainingErrors("pass", location):
            status = os.stat(location)
            if (stamp := (status.st_ino, status.st_ctime_ns)) != self._checked:
                _open_file(location, code)
                self._checked = stamp


def _is_named(definition: object, name: str) -> bool:
    return getattr(definition, "__qualname__", None) == name


def refer_to_file(
    file: FrozenFile, location: str, allow_pickle: bool, readahead: bool
) -> PathReference:
    """Return the reference for an opened file, and log a warning if it covers little."""
    manifest = file.manifest
    sections = [manifest["pickle"], *manifest["arrays"], *manifest["buffers"]]
    copied = sum(section[1] for section in sections if section)
    if copied > max(_COPIED_BYTES_WARNING, manifest["image"][1]):
        warn(
            "by_path=True covers only the frozen containers in %r, so each pickle still copies "
            "%d bytes; store the value as an item of a dict, and pass that dict",
            file.path, copied, once=("by_path", location),
        )  # fmt: skip
    names = manifest["main_names"] if allow_pickle else []
    return PathReference(location, file.code, allow_pickle, readahead, names)


def _open_file(location: str, code: int) -> FrozenFile:
    file = FrozenFile(location, location)
    if file.code != code:
        raise UsageError(
            f"cannot pass a view of the frozen file {location!r} by its path: the file has been "
            "replaced since the view was opened; open it again, or use a path for each version"
        )
    return file


class _Failure:
    """An error that may be passed on, but is raised by any attempt to store it in place of data.

    It is separate from its view, because the root of a value is reduced before `call_copying`.
    """

    def __init__(self, error: DSMError) -> None:
        self.error = error
        expect_path_views()

    def __reduce__(self) -> tuple[Any, ...]:
        if is_copying():
            raise self.error.with_traceback(None)
        return _Failure, (self.error,)


class _MissingView(StandIn):
    """A view whose file this worker cannot map. Each use raises that error."""

    def __init__(self, failure: _Failure) -> None:
        self._failure = failure

    def _fail(self, *_arguments: object, **_options: object) -> Any:
        raise self._failure.error.with_traceback(None)

    __len__ = __iter__ = __reversed__ = __getitem__ = __contains__ = __eq__ = __str__ = _fail
    __add__ = __radd__ = __or__ = __ror__ = __and__ = __rand__ = __sub__ = __rsub__ = _fail
    __array__ = _fail  # numpy ignores the error of `len`
    __hash__ = StandIn.__hash__

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not any(hasattr(kind, name) for kind in (dict, list, set)):
            raise AttributeError(name)  # a scheduler may probe its arguments
        return self._fail

    def __reduce__(self) -> tuple[Any, ...]:
        return _MissingView, (self._failure,)


def load_image(
    location: str, code: int, allow_pickle: bool, readahead: bool, definitions: dict[str, Any]
) -> Image | _MissingView:
    """Unpickle a `PathReference`.

    A worker of Dask or `multiprocessing.Pool` exits if it cannot unpickle a task, and its caller
    waits forever. A child of `multiprocessing` therefore raises when the task uses the view.
    """
    try:
        return _map_image(location, code, allow_pickle, readahead, definitions)
    except DSMError as error:
        process = sys.modules.get("multiprocessing.process")
        if process is None or process.parent_process() is None:
            raise
        warn("%s", str(error), once=("missing view", location, code))
        return _MissingView(_Failure(error))


def _map_image(
    location: str, code: int, allow_pickle: bool, readahead: bool, definitions: dict[str, Any]
) -> Image:
    known_code, image = _retained.get(key := (location, allow_pickle, readahead), (None, None))
    if image is None or known_code != code:
        with ExplainingErrors("open", location):
            file = _open_file(location, code)
            image = file.open_image(file.map(readahead), allow_pickle)
        names = file.manifest["main_names"] if allow_pickle else []
        image.reference = PathReference(location, code, allow_pickle, readahead, names)
    _retained.pop(key, None)
    _retained[key] = code, image
    for oldest in [*_retained.copy()][:-RETAINED_FILES_MAX]:
        _retained.pop(oldest, None)
    if definitions:
        from dsm_native._frozen.definitions import bind_definitions

        image.definitions = bind_definitions(definitions)
    return image
