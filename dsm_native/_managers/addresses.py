"""Maps the keys of managed dictionaries to addresses, which a region accepts within its keys.

Equal keys have equal addresses. A key whose class defines an unknown equality is refused.
"""

from __future__ import annotations

import builtins
import contextlib
import io
import pickle
import sys
from typing import Any

from dsm_native._native.regions.mirror import encoded_key
from dsm_native.exceptions import KeyTypeError

FROZEN_DICT: Any = getattr(builtins, "frozendict", ())  # from Python 3.15
EXPONENT_MAX = 400  # of a Decimal that is converted to a ratio; no float is beyond it
_MAIN, _SPAWNED_MAIN = b"\x8c\x08__main__", b"\x8c\x0b__mp_main__"  # as pickled strings


def address_of(key: Any) -> Any:
    """Return the key itself if a region accepts it, or else a value that stands in for it.

    Raises:
        TypeError: If the key is not hashable.
        KeyTypeError: If an equal key could get another address.
    """
    if type(key) in (str, int, bytes) or _is_region_key(key):
        return key
    hash(key)
    owner = next(base for base in type(key).__mro__ if "__eq__" in vars(base))
    if (compared := _list_compared(key, owner)) is not None:
        module = type(key).__module__.replace("__mp_main__", "__main__")
        try:
            return ("\0record", module, type(key).__qualname__, *map(address_of, compared))
        except TypeError as error:  # a custom hash allows unhashable fields
            raise _build_refusal(key, "one of its fields cannot be a key") from error
    package = str(getattr(owner.__eq__, "__objclass__", owner).__module__).partition(".")[0]
    if package not in sys.stdlib_module_names and package not in ("numpy", "dsm_native"):
        raise _build_refusal(key, f"the manager cannot call {owner.__qualname__}.__eq__")
    if isinstance(key, tuple):
        return tuple(map(address_of, key))
    if isinstance(key, frozenset) or is_set_view(key):  # equal sets can differ in their order
        return ("\0set", *sorted(encoded_key((address_of(item),)) for item in key))
    if isinstance(key, FROZEN_DICT):
        return ("\0dict", *sorted(encoded_key(address_of(item)) for item in key.items()))
    if (number := _address_of_number(key)) is not None:
        return number
    return _address_of_standard(key) or ("\0pickled", _pickle_by_content(key))


def _address_of_standard(key: Any) -> Any:
    """Return the address of a standard type whose equal values differ in their pickles, or None."""
    if _is_instance(key, "pathlib", "PurePosixPath"):
        return ("\0path", bytes(key))
    if _is_instance(key, "pathlib", "PureWindowsPath"):
        return ("\0windows", str(key).lower())
    if isinstance(key, range):
        return ("\0range", *map(address_of, (*key[:2], *key[-1:])))
    if _is_instance(key, "datetime", "time"):
        span = sys.modules["datetime"].timedelta
        clock = span(0, key.second, key.microsecond, minutes=key.minute, hours=key.hour)
        return ("\0time", key.utcoffset() is None, clock - (key.utcoffset() or span()))
    return None


def _address_of_number(key: Any) -> Any:
    """Return the address of a complex number, a fraction or a decimal, or None for other keys."""
    if isinstance(key, complex):
        real = address_of(key.real)
        return ("\0complex", real, address_of(key.imag)) if key.imag else real
    if _is_instance(key, "decimal", "Decimal") and not key.is_nan():
        if key.is_infinite() or not key:
            return float(key)
        if abs(key.adjusted()) >= EXPONENT_MAX:
            digits = bytes(key.as_tuple().digits).rstrip(b"\0")
            return ("\0decimal", key.is_signed(), digits, key.adjusted())
    elif not _is_instance(key, "fractions", "Fraction"):
        return None
    return _address_of_ratio(*key.as_integer_ratio())


def is_set_view(key: Any) -> bool:
    """Return whether the key is a `dsm_native.FrozenSet`."""
    return _is_instance(key, "dsm_native._native.frozen.frozen", "FrozenSet")


def _list_compared(key: Any, owner: type) -> list[Any] | None:
    """Return the values that an `__eq__` of dataclasses or attrs compares, or None for others."""
    code = getattr(owner.__eq__, "__code__", None)
    if code is None or not code.co_filename.startswith("<"):  # generated code has no file
        return None
    if code.co_filename.startswith("<attrs generated"):
        fields = [one for one in vars(owner)["__attrs_attrs__"] if one.eq]
        return [(one.eq_key or (lambda same: same))(getattr(key, one.name)) for one in fields]
    import dataclasses  # it is slow to import, and loaded already if the key needs it

    if dataclasses.is_dataclass(owner) and "_create_fn" in code.co_qualname:
        return [getattr(key, one.name) for one in dataclasses.fields(owner) if one.compare]
    return None


def _build_refusal(key: Any, cause: str) -> KeyTypeError:
    return KeyTypeError(
        f"cannot use a {type(key).__qualname__} as a key of a managed dict or set: {cause}, so "
        "equal keys could get separate entries; use a string or a tuple of the compared attributes"
    )


def _is_region_key(key: Any) -> bool:
    try:
        encoded_key(key)
    except KeyTypeError:
        return False
    return True


def _is_instance(key: Any, module: str, name: str) -> bool:
    """Check the type without importing its module."""
    return isinstance(key, getattr(sys.modules.get(module), name, ()))


def _address_of_ratio(numerator: int, denominator: int) -> Any:
    """Return the int or float that equals the ratio, if there is one."""
    if denominator == 1:
        return numerator
    with contextlib.suppress(OverflowError):
        if (numerator / denominator).as_integer_ratio() == (numerator, denominator):
            return numerator / denominator
    return ("\0ratio", numerator, denominator)


def _pickle_by_content(key: Any) -> bytes:
    """Pickle without the memo, which records whether two equal parts are the same object."""
    with io.BytesIO() as file:
        pickler = pickle.Pickler(file)
        pickler.fast = True
        try:
            pickler.dump(key)
        except (RecursionError, ValueError):  # the key refers to itself
            return pickle.dumps(key)
        return _rename_main(file.getvalue())


def _rename_main(pickled: bytes) -> bytes:
    """Return the pickle that the parent creates, given that of a spawned process."""
    if _SPAWNED_MAIN not in pickled:
        return pickled
    import pickletools

    renamed, removed = bytearray(pickled), 0
    for opcode, argument, start in reversed([*pickletools.genops(pickled)]):
        assert start is not None
        if pickled.startswith(_SPAWNED_MAIN, start):
            renamed[start : start + len(_SPAWNED_MAIN)] = _MAIN
            removed += len(_SPAWNED_MAIN) - len(_MAIN)
        elif opcode.name == "FRAME" and argument:
            renamed[start + 1 : start + 9] = (argument - removed).to_bytes(8, "little")
            removed = 0
    return bytes(renamed)
