"""The variables and the directory that a node's imports have read or set.

A node imports a module once for all tasks and programs. Two rules give it the values that it would
have in each submitter.

- A variable that any import has set stays, for each submitter that has its earlier value.
- Another program mismatches (releases.py) if one of the program's own modules has named a variable
  or asked for the directory during its import, and that program has another value. A copy of all
  variables counts only for those that a settings class declares (settings_classes.py).
  `CUDA_VISIBLE_DEVICES` counts once CUDA has started.

Python reports no read of a variable, so a node gives `os.environ` a subclass and wraps `os.getcwd`.
No process of the program is changed. Any thread may import.
"""

from __future__ import annotations

import contextlib
import functools
import os
import posix
import sys
import threading
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any, NamedTuple

from dsm_native._base.installed import is_installed
from dsm_native._native import upstream
from dsm_native._tasks.nodes.settings_classes import Declared, find_declared
from dsm_native._tasks.nodes.surroundings import NODE_VARIABLES, Place

_DIRECTORY = b"="  # stands for the directory among the names of variables
_DEVICES = b"CUDA_VISIBLE_DEVICES"


class _Use(NamedTuple):
    """One import's use of one name. None stands for an unset variable."""

    before: bytes | None
    after: bytes | None
    program: str  # the token of the submitter
    is_own: bool


class _Imports(threading.local):
    def __init__(self) -> None:
        self.specs: list[ModuleSpec] = []  # the innermost import is the last one that still runs
        self.listed: dict[Any, Any] = {}  # the very objects that an iteration has yielded as names


_imports = _Imports()
_uses: dict[tuple[str, bytes], _Use] = {}  # by module and name, in the order of the first use
_declared: dict[str, tuple[Declared, str]] = {}  # by a module that has copied, with the submitter
_program = ""
_cuda: _Use | None = None


def note_import(spec: ModuleSpec) -> None:
    """Record that the calling thread is about to run this module."""
    _find_running_import()
    _imports.specs.append(spec)


def _find_running_import() -> ModuleSpec | None:
    specs = _imports.specs
    while specs and not upstream.is_being_imported(specs[-1]):
        specs.pop()
    return specs[-1] if specs else None


def _note_use(spec: ModuleSpec, name: bytes, before: bytes | None, after: bytes | None) -> None:
    is_own = not is_installed(spec.name, spec.origin)
    if (is_own or before != after) and os.fsdecode(name) not in NODE_VARIABLES:
        earlier = _uses.get((spec.name, name))
        if earlier is not None and earlier.program == _program:
            before = earlier.before
        _uses[spec.name, name] = _Use(before, after, _program, is_own)


def _note_copy(spec: ModuleSpec) -> None:
    if is_installed(spec.name, spec.origin) or (declared := find_declared()) is None:
        return
    _declared[spec.name] = declared, _program
    for name, value in posix.environ.copy().items():
        if declared.includes(name):
            _note_use(spec, name, value, value)
    if declared.uses_directory:
        with contextlib.suppress(OSError):  # it was removed
            os.getcwd()


def _noting(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of `os.environ` whose first argument is the name of a variable."""

    def call(self: Any, key: Any, *value: Any) -> Any:
        spec = _find_running_import()
        if spec is None or not isinstance(key, str | bytes):
            return method(self, key, *value)
        name = os.fsencode(key)
        before = posix.environ.get(name)
        try:
            return method(self, key, *value)
        finally:
            after = posix.environ.get(name)
            if before != after or _imports.listed.get(key) is not key:
                _note_use(spec, name, before, after)

    return call


_Environ: Any = type(os.environb)


class _WatchedEnviron(_Environ):  # type: ignore[misc]
    __getitem__ = _noting(_Environ.__getitem__)
    __setitem__ = _noting(_Environ.__setitem__)
    __delitem__ = _noting(_Environ.__delitem__)

    def __iter__(self) -> Iterator[Any]:
        keys = [*super().__iter__()]
        if (spec := _find_running_import()) is not None:
            _note_copy(spec)
            _imports.listed = {key: key for key in keys}
        return iter(keys)


class _WatchedDirectory:
    """Replaces `os.getcwd`. As a built-in function, it is pickled by name and is never bound."""

    def __init__(self, read: Callable[[], Any]) -> None:
        functools.update_wrapper(self, read)
        self._read, self.__module__ = read, "os"

    def __call__(self) -> Any:
        directory = self._read()
        spec = _find_running_import()
        if spec is not None and (spec.name, _DIRECTORY) not in _uses:
            _note_use(spec, _DIRECTORY, os.fsencode(directory), os.fsencode(directory))
        return directory

    def __reduce__(self) -> str:
        return self._read.__name__


def watch_imports() -> None:
    """Start to record what the modules of `note_import` use."""
    os.environ.__class__ = os.environb.__class__ = _WatchedEnviron
    os.getcwd, os.getcwdb = _WatchedDirectory(os.getcwd), _WatchedDirectory(os.getcwdb)


def serve_program(token: str) -> None:
    """Attribute the next imports to this submitter."""
    global _program
    _program = token


def add_import_variables(place: Place) -> Place:
    """Return the place of a task, with the variables that imports have set."""
    values: dict[bytes, bytes | None] = {**place.variables}
    for (module, name), use in _uses.copy().items():
        if values.get(name) == use.before != use.after and module in sys.modules:
            values[name] = use.after
    return Place(place.directory, {name: one for name, one in values.items() if one is not None})


def find_other_input(token: str, place: Place) -> str:
    """Describe an input of an import or of CUDA that differs for this submitter, or return ""."""
    global _cuda
    values: dict[bytes, bytes | None] = {**place.variables, _DIRECTORY: place.directory}
    for (module, name), use in _uses.copy().items():
        if module not in sys.modules:
            continue
        if values.get(name) in (use.before, use.after):
            values[name] = use.after
        elif use.is_own and use.program != token:
            return _describe_difference(module, name)
    for module, (declared, program) in _declared.copy().items():
        if module in sys.modules and program != token:
            for name in filter(declared.includes, place.variables):  # it was unset at the import
                is_new = (module, name) not in _uses and values[name] is not None
                if is_new and os.fsdecode(name) not in NODE_VARIABLES:
                    return _describe_difference(module, name)
    devices = posix.environ.get(_DEVICES)
    if _cuda is None and values.get(_DEVICES) != devices and _has_cuda_started():
        _cuda = _Use(devices, devices, _program, True)
    if _cuda is not None and _cuda.program != token and values.get(_DEVICES) != _cuda.after:
        return f"CUDA has started with another value of {_DEVICES.decode()}"
    return ""


def _describe_difference(module: str, name: bytes) -> str:
    what = "the directory" if name == _DIRECTORY else f"the variable {os.fsdecode(name)}"
    return f"the import of {module!r} has used {what}, which differs in this program"


def _has_cuda_started() -> bool:
    cuda = upstream.find_imported("torch.cuda")
    if cuda is not None and cuda.is_initialized():
        return True
    with contextlib.suppress(OSError), os.scandir("/proc/self/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                if os.readlink(entry) == "/dev/nvidia-uvm":  # a query of the devices opens others
                    return True
    return False
