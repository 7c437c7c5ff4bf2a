"""Loads the pickles of frozen files: either any pickle, or only plain data.

The restricted reader imports and calls nothing that a pickle names. It looks each name up in
`_PLAIN`. A pickle can set the attributes of whatever it has looked up, so the table has only
immutable classes and substitutes. A dtype with a false state would corrupt memory, so a pickle
never gets a real one. Names are never removed from the table, because stored files use them.
"""

from __future__ import annotations

import builtins
import io
from _pickle import Unpickler
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any

from dsm_native._native.frozen import frozen
from dsm_native._native.values import record_codec, stored_names
from dsm_native.exceptions import CorruptError, DSMError, ValueTypeError

_RECORD = b"\x80\x05\x80\x05"
# The opcodes that protocol 5 writes, by the bytes of their argument, or of its length if negative.
_ARGUMENT_BYTES = {
    opcode: size
    for size, opcodes in {
        0: b"().01NQR]abcelstu}\x81\x85\x86\x87\x88\x89\x8f\x90\x91\x92\x93\x94\x97\x98",
        1: b"Kh\x80",
        2: b"M",
        4: b"Jj",
        8: b"G\x95",
        -1: b"C\x8a\x8c",
        -4: b"BX\x8b",
        -8: b"\x8d\x8e\x96",
    }.items()
    for opcode in opcodes
}
_GLOBAL, _FRAME = b"c\x95"
_ALIGNED_STRUCT = 0x80  # in the flags of a dtype
_NO_LAYOUT: tuple[Any, ...] = (None,) * 6


class _RefusedError(Exception):
    """A pickle holds more than plain data. The message names the part."""


class _Token:
    """Stands for a class that a pickle may pass to a substitute, but not call."""

    __slots__ = ("target",)

    def __init__(self, target: Any) -> None:
        self.target = target

    def __setstate__(self, state: Any) -> None:
        raise TypeError("a class has no state")


class _Substitute(_Token):
    """Stands for a function or class that a pickle may call."""

    __slots__ = ()

    def __call__(self, *arguments: Any) -> Any:
        return self.target(*arguments)


class _Dtype:
    """The description of a dtype, which numpy validates when it is used."""

    __slots__ = ("_code", "_dtype", "_state")

    def __init__(self, code: Any, _align: Any = False, _copy: Any = True) -> None:
        self._code = code
        self._state = self._dtype = None

    def __setstate__(self, state: Any) -> None:
        self._state = state

    def build(self) -> Any:
        if self._dtype is None:
            if type(self._code) is not str:
                raise _RefusedError("a dtype of another library")
            dtype = self._interpret(*self._state or (3, ""))
            if dtype.hasobject:
                raise _RefusedError("an array of objects")
            self._dtype = dtype
        return self._dtype

    def _interpret(self, _version: int, order: str, *layout: Any) -> Any:
        import numpy

        subarray, names, fields, size, _, flags, *extra = layout or _NO_LAYOUT
        code = order + self._code
        if self._code[:1] in ("m", "M"):
            metadata, (unit, count, *_) = extra[0]
            code += "" if unit == b"generic" else f"[{count:d}{unit.decode()}]"
        else:
            metadata = extra and extra[0]
        if metadata:
            raise _RefusedError("a dtype with metadata")
        if subarray is not None:
            return numpy.dtype((_Dtype.build(subarray[0]), subarray[1]))
        if names is None:
            return numpy.dtype(code)
        columns = [fields[name] for name in names]
        structure: Any = {
            "names": list(names),
            "formats": [_Dtype.build(column[0]) for column in columns],
            "offsets": [column[1] for column in columns],
            "titles": [column[2] if column[2:] else None for column in columns],
            "itemsize": size,
        }
        return numpy.dtype(structure, align=bool(flags & _ALIGNED_STRUCT))


_STAND_INS = _Token, _Dtype


def _create_array(elements: Any, dtype: _Dtype, shape: Any, order: Any) -> Any:
    import numpy

    return numpy.frombuffer(elements, _Dtype.build(dtype)).reshape(shape, order=order)


def _create_scalar(dtype: _Dtype, data: bytes) -> Any:
    import numpy

    create: Any = numpy.complex64().__reduce__()[0]  # its module depends on numpy's version
    return create(_Dtype.build(dtype), bytes.__bytes__(data))


def _create_zone(key: str, is_cached: int) -> Any:
    from zoneinfo import ZoneInfo

    return ZoneInfo(key) if is_cached else ZoneInfo.no_cache(key)


def _get_method(owner: Any, name: Any) -> _Substitute:
    if type(owner) is not _Token or owner.target != "ZoneInfo" or name != "_unpickle":
        raise _RefusedError("a method or an enum")
    return _Substitute(_create_zone)


def _create_defaultdict(factory: Any = None) -> Any:
    if factory is complex or factory is None:
        return defaultdict(factory)
    if type(factory) is not _Token or not isinstance(factory.target, type):
        raise _RefusedError("the factory of a defaultdict")
    return defaultdict(factory.target)


def _import_name(module: str, name: str) -> Any:
    found = import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found


def _list_plain_names() -> dict[tuple[str, str], Callable[[], Any]]:
    """Return a function for each name that returns its object. Most need a slow import."""
    classes = {
        "builtins": "complex range Ellipsis",
        "datetime": "date datetime time timedelta timezone timezone.utc",
        "decimal": "Decimal",
        "uuid": "UUID",  # it is mutable, but its own `__setstate__` rejects a state for the class
    }
    substitutes: dict[tuple[str, str], Any] = {
        ("builtins", "getattr"): _get_method,
        ("collections", "Counter"): lambda counts: Counter(dict.copy(counts)),
        ("collections", "OrderedDict"): lambda: OrderedDict(),
        ("collections", "defaultdict"): _create_defaultdict,
        ("dsm_native._native.frozen.frozen", "load_attribute"): frozen.load_attribute,
        ("numpy", "dtype"): _Dtype,
    }
    for core in "numpy.core", "numpy._core":
        substitutes[f"{core}.numeric", "_frombuffer"] = _create_array
        substitutes[f"{core}.multiarray", "scalar"] = _create_scalar
    table: dict[tuple[str, str], Callable[[], Any]] = {
        name: partial(_Substitute, function) for name, function in substitutes.items()
    }
    table["zoneinfo", "ZoneInfo"] = partial(_Token, "ZoneInfo")
    for name in "bool", "bytes", "dict", "float", "frozenset", "int", "list", "set", "str", "tuple":
        table["builtins", name] = partial(_Token, getattr(builtins, name))
    for module, names in classes.items():
        table |= {(module, name): partial(_import_name, module, name) for name in names.split()}
    return table


_PLAIN = _list_plain_names()


@cache
def _find_plain(module: str, name: str) -> Any:
    if (module, name) not in _PLAIN:
        raise _RefusedError(f"{module}.{name}")
    return _PLAIN[module, name]()


class _PlainUnpickler(Unpickler):
    find_class = staticmethod(_find_plain)


class _TrustingUnpickler(stored_names.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Also find the modules that have another name here than in the writer."""
        try:
            return super().find_class(module, name)
        except ModuleNotFoundError:
            if module == "__mp_main__":
                return super().find_class("__main__", name)
            if module.startswith("numpy._core"):
                return super().find_class(module.replace("._core", ".core", 1), name)
            raise


def _check_opcodes(stream: bytes) -> None:
    """Refuse extension codes, which bypass `find_class`, and sizes that pickle would allocate."""
    start = frame_end = 0
    while start < len(stream):
        if (size := _ARGUMENT_BYTES.get(opcode := stream[start])) is None:
            raise ValueError(f"the opcode {opcode:#x} is not allowed")
        end = start + 1 + abs(size)
        if size < 0:
            end += int.from_bytes(stream[start + 1 : end], "little")
        elif opcode == _GLOBAL:
            end = stream.index(b"\n", stream.index(b"\n", end) + 1) + 1
        if start < frame_end and (end > frame_end or opcode == _FRAME):
            raise ValueError("an opcode exceeds its frame")
        if opcode == _FRAME:
            frame_end = end + int.from_bytes(stream[start + 1 : end], "little")
        start = end
    if max(start, frame_end) > len(stream):
        raise ValueError("the pickle is truncated")


def _run(kind: Any, stream: bytes, buffers: Any, find_part: Callable[[Any], Any] | None) -> Any:
    if find_part is not None:
        kind = type(kind.__name__, (kind,), {"persistent_load": staticmethod(find_part)})
    return kind(io.BytesIO(stream), buffers=buffers or ()).load()


def load_pickle(
    stream: bytes,
    buffers: list[memoryview] | None,
    is_plain: bool,
    path: str | None,
    find_part: Callable[[Any], Any] | None = None,
) -> Any:
    """Return the value of a pickle. `find_part` resolves its persistent IDs.

    Raises:
        ValueTypeError: If `is_plain` is true, and the pickle holds more than plain data.
        CorruptError: If `is_plain` is true, and the pickle is malformed.
    """
    if not is_plain:
        return _run(_TrustingUnpickler, stream, buffers, find_part)
    try:
        if buffers is None and stream.startswith(_RECORD):
            value = record_codec.loads(stream, _find_plain)
        else:
            _check_opcodes(stream)
            value = _run(_PlainUnpickler, stream, buffers, find_part)
        if isinstance(value, _STAND_INS):
            raise _RefusedError("a class or a dtype")
    except _RefusedError as error:
        raise refuse_pickle(path, str(error)) from None
    except Exception as error:
        is_missing = isinstance(error, ImportError) or type(error).__module__.startswith("zoneinfo")
        if is_missing or (isinstance(error, DSMError) and not isinstance(error, CorruptError)):
            raise
        raise CorruptError(
            f"cannot read {_describe(path)}: an object is malformed ({error!r}); build it again"
        ) from error
    return value


def check_complete(value: Any) -> None:
    """Raise ValueTypeError if a substitute remains in a result of the restricted reader."""
    pending, seen = [value], set()
    while pending:
        part = pending.pop()
        if issubclass(kind := type(part), _STAND_INS):
            raise refuse_pickle(None, "a class or a dtype")
        if issubclass(kind, dict | list | tuple | set | frozenset) and id(part) not in seen:
            seen.add(id(part))
            pending += part
            if issubclass(kind, dict):
                pending += *part.values(), *getattr(part, "__dict__", {}).values()


def refuse_pickle(path: str | None, part: str) -> ValueTypeError:
    """Return the error for a part that needs `allow_pickle`."""
    error = ValueTypeError(
        f"cannot read {_describe(path)}: it needs pickle for {part}, and a pickle can run any "
        "code; pass allow_pickle=True to open_frozen() if you trust the file"
    )
    vars(error)["_part"] = part
    return error


def name_file(error: Exception, path: str) -> None:
    """Add the file and the remedy to an error of the code that a pickle has run."""
    if not isinstance(error, DSMError | MemoryError):
        error.add_note(
            f"cannot unpickle an object in {_describe(path)}; if its class has changed, delete "
            "the file and build it again"
        )


def _describe(path: str | None) -> str:
    return "the frozen value" if path is None else f"the frozen file {path!r}"
