"""Pickles a callable in parts, and starts the pickler of definitions only if it is needed.

Each part continues the memo of the one before it. The large variables of a callable come first,
each in its own part. Those parts are therefore the same in all submissions that leave them
unchanged, whatever else differs.
"""

from __future__ import annotations

import gc
import io
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from multiprocessing.reduction import ForkingPickler
from types import BuiltinMethodType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import importing
from dsm_native._native import upstream
from dsm_native._native.mp.call_queue import dump_call, is_definition, list_definitions
from dsm_native._native.values.messages import dump_part
from dsm_native._tasks.shipping.sharing import has_identity
from dsm_native.mp._script import WorkerScript

if TYPE_CHECKING:
    from dsm_native.mp._by_value import PoolPickler, Submission

BUFFER_BYTES_MIN = 16 << 10  # a shorter buffer stays in its stream
VARIABLE_BYTES_MIN = 16 << 10  # a smaller variable gets no part of its own
VARIABLES_MAX = 8  # that get one
_INSPECTED_MAX = 128  # objects within a variable, beyond which it counts as large
_CONTAINERS = list, tuple, set, frozenset, dict

# Where a worker stores the globals of the functions. Each names a function of `scopes`.
PRIVATE, RETAINED, OWN = "create_globals", "find_retained_globals", "find_own_globals"


class Reducer:
    """A `reducer_override` for the definitions that the workers lack.

    Args:
        script: That of the workers.
        initializer: The pool's initializer, or None.
        place: Where the functions get their globals.
        options: Further arguments of `PoolPickler`.

    Attributes:
        pickler: Reduces the definitions, once one has been found.
    """

    def __init__(
        self, script: WorkerScript, initializer: Any = None, place: str = PRIVATE, *options: Any
    ) -> None:
        self._script, self._initializer = script, initializer
        self._place, self._options = place, options
        self._shared: list[Submission] = []  # with all copies
        self.pickler: PoolPickler | None = None

    @property
    def submission(self) -> Submission | None:
        """The state of this reducer and its copies, if any of them has reduced a definition."""
        return self._shared[0] if self._shared else None

    def copy(self, place: str = PRIVATE, *options: Any) -> Reducer:
        """Return a reducer for another pickle of the same submission."""
        other = Reducer(self._script, self._initializer, place, *options)
        other._shared = self._shared
        return other

    def detach(self, *options: Any) -> Reducer:
        """Return a reducer that takes the globals as they are now."""
        return Reducer(self._script, self._initializer, PRIVATE, *options)

    def start(self) -> PoolPickler:
        """Return the pickler of definitions."""
        if self.pickler is None:
            with importing:
                from dsm_native.mp import _by_value as by_value
                from dsm_native.mp import _scopes as scopes

            if not self._shared:
                self._shared.append(by_value.Submission(self._script, self._initializer))
            find_globals = getattr(scopes, self._place)
            self.pickler = by_value.PoolPickler(self._shared[0], find_globals, *self._options)
        return self.pickler

    def __call__(self, value: Any) -> Any:
        if self.pickler is None and not (
            (is_definition(value) and self._script.lacks(value)) or isinstance(value, ModuleType)
        ):
            return NotImplemented
        return (self.pickler or self.start()).reducer_override(value)

    def list_large_variables(self, values: list[Any], are_captured: bool) -> list[tuple[Any, bool]]:
        """Return the data of callables that may be large, and whether a function holds it."""
        found: list[tuple[int, Any, bool]] = []
        pending, seen = [(one, are_captured) for one in values], set()
        for value, is_captured in pending:
            if (key := (id(value), is_captured)) in seen:
                continue
            seen.add(key)
            if (kind := type(value)) is partial:
                inner = value.func, *value.args, *value.keywords.values()
                pending += [(one, is_captured) for one in inner]
            elif kind is MethodType or kind is BuiltinMethodType:
                pending.append((value.__self__, is_captured))
            elif not is_definition(value):
                if rank := _rank_size(value):
                    found.append((rank, value, is_captured))
            elif self._script.lacks(value):
                pending += [(one, True) for one in self.start().list_variables(value)]
        # An object that is both captured and an argument must get the meaning of the former.
        found.sort(key=lambda entry: (not entry[2], -entry[0]))
        return [entry[1:] for entry in found[:VARIABLES_MAX]]


def _rank_size(value: Any) -> int:
    """Return 2 for a large value, 1 for one whose size is hidden, and 0 for a small one."""
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
    parts, size, rank = [value], 0, 0
    for part in parts:
        if (kind := type(part)) is str or kind is bytes:
            size += len(part)
        elif kind is ndarray:
            size += part.nbytes
        elif any(kind is one for one in _CONTAINERS):
            parts += islice(part.values() if kind is dict else part, _INSPECTED_MAX)
        elif has_identity(kind) and not is_definition(part):
            parts += gc.get_referents(part)[:_INSPECTED_MAX]
            rank = 1
        if size >= VARIABLE_BYTES_MIN or len(parts) > _INSPECTED_MAX:
            return 2
    return rank


def _override(first: Any, second: Any, value: Any) -> Any:
    return second(value) if (reduction := first(value)) is NotImplemented else reduction


class Part:
    """One pickle of `dump_part`, which refers to shared memory as a call does.

    Attributes:
        message: The stream, and the buffers of its arrays.
        pickle_buffers: Its other buffers, unless it holds items.
        held: What to retain until the pickle is loaded.
    """

    def __init__(self, value: Any, reducer: Any, memo: Any = None, *, has_items: bool = False):
        self._reducer, self.memo, self._has_items = reducer, memo, has_items
        self.pickle_buffers: list[Any] = []
        self.message, self.held, self.held_bytes = dump_call(value, self._dump)

    def _dump(self, value: Any, refer: Any, _is_result: bool, check: Any, lent: Any) -> Any:
        override = self._reducer or refer
        if self._reducer and refer:
            override = partial(_override, refer, self._reducer)
        if not self._has_items:
            check = partial(_collect_buffer, self.pickle_buffers, check)
        message, self.memo = dump_part(value, override, check, lent, self.memo)
        return message


def _collect_buffer(buffers: list[Any], check: Any, buffer: pickle.PickleBuffer) -> bool:
    if check is not None:
        check(buffer)
    if len(view := buffer.raw()) < BUFFER_BYTES_MIN:
        return True
    buffers.append(view)
    return False


def dump_parts(
    value: Any, reducer: Reducer, callables: list[Any], is_captured: bool = False
) -> list[Part]:
    """Return the parts of the large variables of some callables, and last that of the value.

    With `is_captured`, the value has the meaning of a function's globals.
    """
    parts: list[Part] = []
    variables = reducer.list_large_variables(callables, is_captured)
    for one, is_inner in *variables, (value, is_captured):
        if is_inner:
            reducer.start().unfinished[0] = None
        parts.append(Part(one, reducer, parts[-1].memo if parts else None))
        if is_inner:
            del reducer.start().unfinished[0]
        if len(parts) > 1:
            parts[-2].memo = None
    return parts


def retry_without_unsendable(dump: Callable[[], Any], reducer: Reducer) -> Any:
    """Return `dump()`, which uses copies of the reducer. It may omit the initializer's globals."""

    def can_pickle(value: Any) -> bool:
        with suppress(Exception):
            return bool(dump_parts(value, reducer.detach(), [], True))
        return False

    while True:
        try:
            return dump()
        except Exception as error:
            if not (reducer.submission and reducer.submission.omit_unsendable(error, can_pickle)):
                raise


class Target:
    """Wraps the target of a process, so that it may have definitions that the process lacks.

    As after a fork, their globals become those of the process.
    """

    def __init__(self, function: Callable[..., Any], method: str) -> None:
        self._function, self._method = function, method

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        script = WorkerScript(self._method)
        if not any(map(script.lacks, list_definitions(self._function))):
            return partial, (self._function,)
        file, views = io.BytesIO(), sys.modules.get("dsm_native._values.arrays.shared_views")
        reducer = Reducer(script, None, OWN)
        if pickler := views and views.create_process_pickler(file):
            pickler.reducer_override = partial(_override, pickler.reducer_override, reducer)
        else:
            pickler = upstream.create_forking_pickler(file, None, reducer)
        pickler.dump(self._function)
        return ForkingPickler.loads, (file.getvalue(),)
