"""Numbers and pickles task functions, so that each node receives a current copy once.

An importable function is pickled by name. Any other is pickled by value (cloudpickle), with its
globals and closure. Those may change between calls, so such a function is pickled for each call
unless everything that it refers to is known to be constant.
"""

from __future__ import annotations

import itertools
import threading
import types
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._native.payload import living
from dsm_native._native.worker_channel import Function
from dsm_native.regions.region import Region
from dsm_native.tasks.namespaces import Afresh, globals_of, name_of
from dsm_native.tasks.payloads import Encoded
from dsm_native.tasks.pickling import is_importable, tasks_are_submitted

KNOWN_MAX = 512  # functions that the nodes keep although nobody needs them now
KNOWN_BYTES_MAX = 1 << 20  # … and the bytes of their pickles
_DEPTH_MAX = 3
_CONSTANT = (types.ModuleType, types.BuiltinFunctionType, Region)
_ATOMS = (int, float, complex, str, bytes, bool, type(None))


class _Unstable(Exception):  # noqa: N818 - it never leaves this module
    pass


def fingerprint(function: Any) -> tuple[Any, ...] | None:
    """Something that changes when the function's bytes would; None if that cannot be told."""
    try:
        return tuple(_prints(function, _DEPTH_MAX))
    except _Unstable:
        return None


def _prints(function: Any, depth: int) -> list[Any]:
    if type(function) is not types.FunctionType or depth == 0 or function.__dict__:
        raise _Unstable
    # An object's number is its own as long as it lives: so it is kept.
    prints: list[Any] = [(id(function.__code__), function.__code__)]
    try:
        values = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:  # a cell that is still empty
        raise _Unstable from None
    values += function.__defaults__ or ()
    values += (function.__kwdefaults__ or {}).values()
    for name in globals_of(function.__code__):
        if name in function.__globals__:
            values.append(function.__globals__[name])
    for value in values:
        kind = type(value)
        if kind in _ATOMS:
            prints.append((kind, value or repr(value)))  # 0.0 equals -0.0
        elif isinstance(value, _CONSTANT) or (
            isinstance(value, type | types.FunctionType) and is_importable(value)
        ):
            prints.append((id(value), value))
        elif value is not function:
            prints += _prints(value, depth - 1)
    return prints


def _has_state(value: Any) -> bool:
    """Whether a callable brings objects along that a call may change, beside what functions do."""
    if type(value) is partial:
        return any(map(_has_state, (value.func, *value.args, *value.keywords.values())))
    if isinstance(value, types.MethodType | types.BuiltinMethodType):
        return _has_state(value.__self__)
    if type(value).__module__.startswith("dsm_native."):  # handles, and what wraps a function
        return _has_state(getattr(value, "__dict__", {}).get("function"))
    plain = type(value) in _ATOMS or isinstance(value, (type, types.FunctionType, *_CONSTANT))
    return not plain and not is_importable(value)


class Functions:
    """The functions of one process, or of one executor that has an initializer.

    A function has its number, and its place at the nodes, as long as somebody refers to its entry:
    tasks do, and so do we for the latest ones. May be used by any number of threads.
    """

    def __init__(self, encode: Callable[[Any], Encoded]) -> None:
        self.gone: list[int] = []  # numbers that the nodes may forget
        self._encode = encode
        self._numbers = itertools.count(1)
        self._setup: Function | None = None
        self._by_identity: dict[int, tuple[Any, Any, Function]] = {}
        self._by_payload: dict[Any, int] = {}  # see Noted
        self._latest: deque[tuple[int, Function]] = deque()  # with the identity it is known by
        self._latest_bytes = 0
        self._large: deque[Function] = deque(maxlen=1)  # the latest one that no record can hold
        self._lock = threading.Lock()  # of what is kept

    def after(self, initializer: Any, arguments: tuple[Any, ...]) -> Functions:
        """The functions of an executor, before which its initializer is to run in each process."""
        own = Functions(self._encode)
        own.gone, own._numbers, own._large = self.gone, self._numbers, self._large
        call = (initializer, arguments)
        own._setup = own._new(self._encode(call), None, name_of(initializer))
        return own

    def entry(self, function: Any, mapped: bool = False) -> Function:
        """The function's number and bytes; what cannot be pickled raises here.

        An object begins each task as it is now; if `mapped`, the first of the map on each node.
        """
        known = self._by_identity.get(id(function))
        if known is not None and known[0] is function:
            printed = known[1]
            if printed is True or printed == fingerprint(function):
                return known[2]
        tasks_are_submitted()
        printed = True if is_importable(function) else fingerprint(function)
        if printed is None and type(function) is not types.FunctionType and _has_state(function):
            if mapped:
                return self._new(self._encode(function), self._setup, name_of(function))
            return self._numbered(self._encode(Afresh(function)), name_of(function))
        entry = self._numbered(self._encode(function), name_of(function))
        if printed is not None and not entry.payloads:
            self._by_identity[id(function)] = function, printed, entry
            self._keep(id(function), entry)
        return entry

    def _numbered(self, encoded: Encoded, name: str) -> Function:
        setup = self._setup
        entry: Function | None = living(self._by_payload, (encoded[0], setup and setup.number))
        if entry is None:
            entry = self._new(encoded, setup, name)
            if not entry.payloads:
                self._keep(0, entry)
        if entry.payloads:
            self._large.append(entry)
        return entry

    def _new(self, encoded: Encoded, setup: Function | None, name: str) -> Function:
        return Function(next(self._numbers), encoded, setup, name, self.gone, self._by_payload)

    def _keep(self, identity: int, entry: Function) -> None:
        let_go: list[Any] = []  # once the lock is free: as they go, they may run anything
        with self._lock:
            self._latest.append((identity, entry))
            self._latest_bytes += len(entry.payload)
            while len(self._latest) > KNOWN_MAX or self._latest_bytes > KNOWN_BYTES_MAX:
                identity, entry = self._latest.popleft()
                self._latest_bytes -= len(entry.payload)
                let_go.append(entry)
                if identity in self._by_identity and self._by_identity[identity][2] is entry:
                    let_go.append(self._by_identity.pop(identity))

    def rest(self) -> None:
        """Nothing is under way: what takes much memory is not kept for a next call."""
        self._large.clear()
