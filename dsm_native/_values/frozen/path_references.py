"""Pickles the views of `open_frozen(by_path=True)` as the path of their file.

The hash in the file's header identifies its content, so an equal copy on another host serves too.
A worker may return a view whose file was replaced meanwhile, and which the receiver still has open.
A receiver retains its latest files, and so maps each once. Any thread may call these functions, and
a race at most maps a file twice. Stored pickles name `load_image`, which must keep its module, name
and parameters.
"""

from __future__ import annotations

import os
import sys
import weakref
from contextlib import suppress
from typing import Any

from dsm_native._base.log import warn
from dsm_native._native.frozen.frozen import Image, StandIn
from dsm_native._native.values.pickles import expect_path_views, is_copying
from dsm_native._stored import stably_named
from dsm_native._values.frozen.file_checks import verify_once
from dsm_native._values.frozen.file_format import ExplainingErrors, FrozenFile
from dsm_native.exceptions import DSMError, UsageError

RETAINED_FILES_MAX = 64  # each has a descriptor

# By path and options: the hash and the image. The most recently used one is last.
_retained: dict[tuple[str, bool, bool], tuple[int, Image]] = {}
# By identity, the references that `open_frozen` has created.
_opened: weakref.WeakValueDictionary[int, PathReference] = weakref.WeakValueDictionary()


class PathReference:
    """Stands for the image of one file in a pickle. `fields` are the arguments of this class."""

    file: FrozenFile

    def __init__(
        self,
        location: str,
        code: int,
        allow_pickle: bool,
        readahead: bool,
        names: list[str],
        verify: bool = True,
    ) -> None:
        self.fields = location, code, allow_pickle, readahead, names, verify
        self._checked: tuple[int, int] | None = None
        expect_path_views()

    def __reduce__(self) -> tuple[Any, ...]:
        location, code, allow_pickle, readahead, names, verify = self.fields
        self._check_file(location, code)
        found = {name: getattr(sys.modules["__main__"], name, None) for name in names}
        definitions = {name: it for name, it in found.items() if _is_named(it, name)}
        arguments = location, code, allow_pickle, readahead, definitions
        options = verify, _is_worker()
        return load_image, arguments if options == (True, False) else (*arguments, *options)

    def _check_file(self, location: str, code: int) -> None:
        """Raise in the sender too. A standard pool waits forever if a worker cannot unpickle."""
        with ExplainingErrors("pass", location):
            with suppress(FileNotFoundError):  # a writer may have moved it
                if ((status := os.stat(location)).st_ino, status.st_ctime_ns) == self._checked:
                    return
            status = _open_file(location, code).status
            self._checked = status.st_ino, status.st_ctime_ns


def _is_worker() -> bool:
    process = sys.modules.get("multiprocessing.process")
    return process is not None and process.parent_process() is not None


def _is_named(definition: object, name: str) -> bool:
    return getattr(definition, "__qualname__", None) == name


def refer_to_file(
    file: FrozenFile, allow_pickle: bool, readahead: bool, verify: bool
) -> PathReference:
    """Return the reference for a file that `open_frozen` has opened."""
    names = file.manifest["main_names"] if allow_pickle else []
    reference = PathReference(file.location, file.code, allow_pickle, readahead, names, verify)
    reference.file = file
    _opened[id(reference)] = reference
    return reference


def _open_file(location: str, code: int) -> FrozenFile:
    file = FrozenFile(location, location)
    if file.code != code:
        raise UsageError(
            f"cannot pass a view of the frozen file {location!r} by its path: the file has been "
            "replaced since the view was opened; open it again, or use a path for each version"
        )
    return file


@stably_named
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


@stably_named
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


@stably_named
def load_image(
    location: str,
    code: int,
    allow_pickle: bool,
    readahead: bool,
    definitions: dict[str, Any],
    verify: bool = True,
    is_from_worker: bool = False,
) -> Image | _MissingView:
    """Unpickle a `PathReference`.

    A pool of Dask or `multiprocessing` hangs if it cannot unpickle a task or a result. To and from
    a child of `multiprocessing`, the error is therefore raised when the view is used.
    """
    key = location, allow_pickle, readahead
    known_code, image = _retained.get(key, (None, None))
    try:
        if image is None or known_code != code:
            image = _map_image(key, code, verify, _find_opened(code) if is_from_worker else None)
    except DSMError as error:
        if not is_from_worker and not _is_worker():
            raise
        warn("%s", str(error), once=("missing view", location, code))
        return _MissingView(_Failure(error))
    _retained.pop(key, None)
    _retained[key] = code, image
    for oldest in [*_retained.copy()][:-RETAINED_FILES_MAX]:
        _retained.pop(oldest, None)
    if definitions:
        from dsm_native._values.frozen.definitions import bind_definitions

        image.definitions = bind_definitions(definitions)
    return image


def _find_opened(code: int) -> FrozenFile | None:
    references = (reference() for reference in _opened.valuerefs())
    return next((it.file for it in references if it and it.file.code == code), None)


def _map_image(
    key: tuple[str, bool, bool], code: int, verify: bool, file: FrozenFile | None
) -> Image:
    location, allow_pickle, readahead = key
    with ExplainingErrors("open", location):
        if file is None:
            file = _open_file(location, code)
            if verify:
                verify_once(file)
        image = file.open_image(file.map(readahead), allow_pickle)
    names = file.manifest["main_names"] if allow_pickle else []
    image.reference = PathReference(location, code, allow_pickle, readahead, names, verify)
    return image
