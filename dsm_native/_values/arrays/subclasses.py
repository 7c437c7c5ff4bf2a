"""Pickles an instance of a subclass of `ndarray` so that its elements stay a plain array.

The caller's pickler can then share those elements. A class with its own pickling methods decides
which attributes are sent and how they are restored, but such methods usually copy the elements.
They therefore get a *stub*: an instance with the same attributes and one element. The receiver
moves the attributes of the unpickled stub to a view of the elements.

A trial with the real instance must first show that the stub gives the same attributes. Otherwise
the class pickles the real instance. A copy that this creates is read-only.

Stored pickles name the functions that start with `set_` or `rebuild_`. Any thread may call these
functions.
"""

from __future__ import annotations

import copyreg
import io
import operator
import pickle
import sys
import weakref
from _thread import LockType, RLock
from types import FunctionType
from typing import Any

from dsm_native._stored import stably_named
from dsm_native._values.arrays.memory_files import find_extent

_PROTOCOL = 4  # with 5, numpy could copy the elements into a `PickleBuffer`
_PICKLING_METHODS = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")

_TRIALS_MAX = 1024

# By class and layout: a weak reference to the owner of the elements, and the result.
_trials: dict[tuple[Any, ...], tuple[Any, bool]] = {}


def reduce_subclass(array: Any) -> Any:
    """Return a reduction that holds the elements as a plain view, if the class allows that."""
    numpy, kind = sys.modules["numpy"], type(array)
    view = numpy.ndarray.view, (_get_elements(array), kind)
    if not has_own_pickling(kind):
        state = None if isinstance(array, numpy.memmap) else object.__getstate__(array)
        return *view, state, None, None, set_attributes
    if not _accepts_stub(array):
        return reduce_read_only(array)
    mask = vars(array)["_mask"] if _is_masked(array) else None
    return *view, (_OwnPickle(_create_stub(array)), mask), None, None, set_stub


def reduce_read_only(array: Any) -> Any:
    """Reduce an array with the methods of its class, so that a copy of it is read-only."""
    create, arguments, state, items, pairs, set_state = (*_reduce(array), *[None] * 4)[:6]
    return create, arguments, (state, set_state), items, pairs, set_own_state


def set_stub(array: Any, state: tuple[Any, Any]) -> None:
    """Give a view of the elements the attributes of its unpickled stub."""
    stub, mask = state
    set_attributes(array, object.__getstate__(stub))
    if mask is not None:
        vars(array)["_mask"] = mask


def set_own_state(array: Any, state: tuple[Any, Any]) -> None:
    """Apply the state of a class's own reduction. Only shared memory stays writable."""
    own, set_state = state
    if own is not None:
        (set_state or getattr(type(array), "__setstate__", set_attributes))(array, own)
    if isinstance(array, sys.modules["numpy"].ndarray) and not find_extent(array.ctypes.data):
        array.flags.writeable = False


@stably_named
def set_attributes(value: Any, state: Any) -> None:
    """Apply a result of `object.__getstate__`."""
    attributes, slots = state if type(state) is tuple else (state, {})
    if attributes:
        vars(value).update(attributes)
    for name, item in slots.items():
        setattr(value, name, item)


def is_astropy_table(value: Any) -> bool:
    """Return whether the value is a table that astropy's own methods pickle."""
    base, kind = getattr(sys.modules.get("astropy.table"), "Table", None), type(value)
    if base is None or not issubclass(kind, base) or kind in copyreg.dispatch_table:
        return False
    return all(getattr(kind, name) is getattr(base, name) for name in _PICKLING_METHODS)


def reduce_astropy_table(table: Any) -> Any:
    """Reduce a table to the state that astropy pickles. Its own methods would copy each column."""
    column = sys.modules["astropy.table"].Column.__base__
    # A slice of any other column, such as a quantity, has no reference to its table.
    columns = {name: it if isinstance(it, column) else it[:] for name, it in table.columns.items()}
    return rebuild_astropy_table, (type(table), columns, table.meta)


@stably_named
def rebuild_astropy_table(kind: Any, columns: dict[str, Any], meta: Any) -> Any:
    """Unpickle a table that uses these columns."""
    return kind(columns, meta=meta, copy=False)


def _reduce(array: Any) -> Any:
    reduce = copyreg.dispatch_table.get(type(array))
    return reduce(array) if reduce else array.__reduce_ex__(_PROTOCOL)


class _OwnPickle:
    """Pickles an array with the methods of its class. No `reducer_override` sees that array."""

    def __init__(self, array: Any) -> None:
        self._reduction = _reduce(array)

    def __reduce__(self) -> Any:
        create, arguments, *others = self._reduction
        # pickle would require the class of this wrapper as the first argument of `__newobj__`.
        return operator.call, (create, *arguments), *others


def _get_elements(array: Any) -> Any:
    kind = sys.modules["numpy"].ndarray
    return kind.view(array, kind)


def has_own_pickling(kind: type) -> bool:
    """Return whether a class outside numpy has defined how its instances are pickled."""
    return kind in copyreg.dispatch_table or any(
        not vars(base).keys().isdisjoint(_PICKLING_METHODS)
        for base in kind.__mro__[:-1]
        if str(base.__module__).partition(".")[0] != "numpy"
    )


def _is_masked(array: Any) -> bool:
    return isinstance(array, getattr(sys.modules.get("numpy.ma"), "MaskedArray", ()))


def _create_stub(array: Any) -> Any:
    numpy = sys.modules["numpy"]
    stub = numpy.ones((1,) * array.ndim, array.dtype).view(type(array))
    set_attributes(stub, object.__getstate__(array))
    if _is_masked(array):  # its mask must have the shape of its elements
        vars(stub)["_mask"] = numpy.ma.make_mask_none(stub.shape, stub.dtype)
    return stub


def _accepts_stub(array: Any) -> bool:
    """Return the result of the trial, which copies the elements and so runs once for them."""
    owner = elements = _get_elements(array)
    while isinstance(owner.base, type(elements)):
        owner = owner.base
    key = type(array), elements.ctypes.data, elements.shape, elements.strides, elements.dtype
    if (trial := _trials.get(key)) is None or trial[0]() is not owner:
        if len(_trials) >= _TRIALS_MAX:
            _trials.clear()
        trial = _trials[key] = weakref.ref(owner), _try_stub(array)
    return trial[1]


def _try_stub(array: Any) -> bool:
    from copy import deepcopy

    try:
        stub = _create_stub(array)
        copies: list[Any] = [deepcopy(_OwnPickle(source)) for source in (stub, array)]
        small, real = copies
        return (
            type(small) is type(real) is type(array)
            and real.shape == array.shape
            and sys.modules["numpy"].array_equal(_get_elements(small), _get_elements(stub))
            and _digest_attributes(small) == _digest_attributes(real)
        )
    except MemoryError:
        raise
    except Exception:  # the class either pickles the real instance, or reports the error
        return False


def _digest_attributes(array: Any) -> bytes:
    state: Any = object.__getstate__(array)
    attributes, slots = state if type(state) is tuple else (state or {}, {})
    if _is_masked(array):
        attributes = attributes | {"_mask": None}
    _DigestPickler(file := io.BytesIO(), _PROTOCOL).dump((attributes, slots))
    return file.getvalue()


class _DigestPickler(pickle.Pickler):
    """Also accepts local definitions, locks and weak references. The result is only compared."""

    def persistent_id(self, value: Any) -> int | None:
        if isinstance(value, LockType | RLock):
            return 0
        return id(value) if isinstance(value, type | FunctionType) else None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, weakref.ref):
            return list, (), None, iter([value()])
        if isinstance(value, weakref.WeakSet):  # noqa: TID251 - only a check
            return list, (), None, iter(value)
        return NotImplemented
