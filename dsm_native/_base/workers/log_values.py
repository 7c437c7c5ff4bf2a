"""Wraps the attributes of a log record, so that pickling and unpickling them cannot fail.

A value that fails at either end arrives as a string. An exception always arrives as an exception
with the same name, text and chain. Its traceback has new frames with the original files, functions
and positions, but without variables.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import pickle
from collections.abc import Callable
from types import CodeType, FrameType, FunctionType, TracebackType
from typing import Any

DEPTH_MAX = 8  # a deeper container is one value
CHAIN_MAX = 64  # exceptions in one record
_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_POSITION_FIELDS = "lineno", "end_lineno", "col_offset", "end_col_offset"

# The file, the function, the module, and the lines and columns of `co_positions`.
_Frame = tuple[str, str, str, tuple[Any, ...]]


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._reduction = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction


# ---- in a worker ---------------------------------------------------------------------------------


def wrap_value(value: Any, depth: int = 0) -> Any:
    """Return an object that is unpickled as the value, or as a substitute for it."""
    kind = type(value)
    if kind in _ATOMS:
        return value
    if kind is dict and depth < DEPTH_MAX and _ATOMS.issuperset(map(type, value)):
        if _ATOMS.issuperset(map(type, value.values())):
            return value
        return {name: wrap_value(item, depth + 1) for name, item in value.items()}
    has_error = kind is tuple and len(value) == 3 and isinstance(value[1], BaseException)
    if has_error and value[0] is type(value[1]):
        return _Call(_build_exc_info, _wrap_error(value[1], value[2], set()))
    if kind in (list, tuple) and depth < DEPTH_MAX:
        return kind([wrap_value(item, depth + 1) for item in value])
    if issubclass(kind, BaseException):
        return _wrap_error(value, value.__traceback__, set())
    return _Call(_load, _dump(value), _describe(value))


def _dump(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception:
        return b""


def _describe(value: Any) -> str:
    try:
        return f"{value!s}"
    except Exception:
        return object.__repr__(value)


def _wrap_error(error: BaseException | None, trace: Any, seen: set[int]) -> _Call | None:
    if error is None or id(error) in seen or len(seen) >= CHAIN_MAX:
        return None
    seen.add(id(error))

    def wrap(other: BaseException | None) -> _Call | None:
        return _wrap_error(other, getattr(other, "__traceback__", None), seen)

    kind, members = type(error), getattr(error, "exceptions", ())
    members = [*filter(None, map(wrap, members))] if isinstance(error, BaseExceptionGroup) else []
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    created = _Call(_create_error, _dump(error), _dump(kind), names, _describe(error), members)
    attributes = {
        "__cause__": wrap(error.__cause__),
        "__context__": wrap(error.__context__),
        "__suppress_context__": error.__suppress_context__,
    }
    if hasattr(error, "__notes__"):
        attributes["__notes__"] = wrap_value(error.__notes__)
    return _Call(_complete_error, created, attributes, _list_frames(trace))


def _list_frames(trace: Any) -> list[_Frame]:
    frames = []
    while isinstance(trace, TracebackType):
        code, module = trace.tb_frame.f_code, str(trace.tb_frame.f_globals.get("__name__"))
        positions = itertools.islice(code.co_positions(), max(trace.tb_lasti, 0) // 2, None)
        position: tuple[Any, ...] = next(positions, (None,))
        if None in position or position[0] != trace.tb_lineno:
            position = (trace.tb_lineno or 0,)
        frames.append((code.co_filename, code.co_name, module, position))
        trace = trace.tb_next
    return frames


# ---- in the program ------------------------------------------------------------------------------


def _load(data: bytes, substitute: Any) -> Any:
    try:
        return pickle.loads(data)
    except Exception:
        return substitute


def _build_exc_info(error: BaseException) -> tuple[Any, ...]:
    return type(error), error, error.__traceback__


def _create_error(
    pickled: bytes, pickled_class: bytes, names: dict[str, str], text: str, members: list[Any]
) -> Any:
    """Return the exception itself, or else the closest one that has its name and text."""
    error, kind = None if members else _load(pickled, None), _load(pickled_class, None)
    if isinstance(error, BaseException) and _describe(error) == text:
        return error
    arguments = (text.rpartition(" (")[0], members) if members else (text,)
    with contextlib.suppress(Exception):
        if str(error := kind.__new__(kind, *arguments)) == text:  # it skips `__init__`
            return error
    base = BaseExceptionGroup if members else Exception
    name = names["__qualname__"].rpartition(".")[2]
    return type(name, (base,), {**names, "__str__": lambda _: text})(*arguments)


def _complete_error(error: Any, attributes: dict[str, Any], frames: list[_Frame]) -> Any:
    trace = None
    for entry in reversed(frames):
        trace = TracebackType(trace, *_create_frame(*entry), entry[3][0])
    for name, value in {**attributes, "__traceback__": trace}.items():
        BaseException.__setattr__(error, name, value)  # its class may be a frozen dataclass
    return error


@functools.lru_cache(1024)
def _create_frame(
    file: str, function: str, module: str, position: tuple[Any, ...]
) -> tuple[FrameType, int]:
    """Return the frame of a generator that never runs, and an instruction at that position."""
    import ast

    tree = ast.parse("lambda: (yield)", mode="eval")
    place = position if len(position) == 4 else (*position, *position, 0, 0)
    for node in ast.walk(tree):
        vars(node).update(zip(_POSITION_FIELDS, place, strict=True))
    code = next(one for one in compile(tree, file, "eval").co_consts if type(one) is CodeType)
    code = code.replace(co_name=function, co_qualname=function)
    offsets = (2 * index for index, one in enumerate(code.co_positions()) if one == position)
    return FunctionType(code, {"__name__": module})().gi_frame, next(offsets, -1)
