"""Serializes a task's exception and traceback.

An exception that does not survive pickling is sent as text. If its class cannot be called with its
`args`, it is recreated without `__init__`.

The traceback becomes the exception's cause, as with the standard process pool. It starts at the
user's function. The submitter adds the source lines of notebook cells, which only it knows.
"""

from __future__ import annotations

import linecache
import os
import pickle
import re
import traceback
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any

from dsm_native.tasks.pickling import Extension, pickled

_CALLERS = {
    "node.py",
    "worker_endpoint.pyx",
    "namespaces.py",
    "maps.py",
    "pool.py",
    "workers.py",
    "joblib_backend.py",
}
_WITHOUT_LINE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)


class RemoteTraceback(Exception):  # noqa: N818 - it is a cause, not an error of its own
    """The traceback of a task's exception on its node; the cause of the exception raised here."""

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'


class _Made:
    """Stands for an exception whose class cannot be called with its `args` alone.

    Unpickles as the exception itself, made without its `__init__`, as it was when it was raised.
    """

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __reduce__(self) -> tuple[Any, ...]:
        return _made, (type(self.error), self.error.args, dict(self.error.__dict__))


def _made(kind: type[BaseException], args: tuple[Any, ...], state: dict[str, Any]) -> BaseException:
    error = kind.__new__(kind, *args)
    error.args = args
    error.__dict__.update(state)
    return error


def failure(error: BaseException, extension: Extension | None = None) -> tuple[bytes, str]:
    """The pickled exception, and its traceback as text. Whatever the exception is, never raises."""
    trace = "".join(_told(_formatted, error))
    for form in (error, _Made(error)):
        try:
            data = pickled(form, extension=extension)
            if isinstance(pickle.loads(data), BaseException):
                return data, trace
        except BaseException:  # it runs code of the exception's own, which may even want to exit
            continue
    # An exception that does not survive pickling is told as text.
    return pickle.dumps(RuntimeError("".join(_told(repr, error))), 5), trace


def _formatted(error: BaseException) -> list[str]:
    return traceback.format_exception(type(error), error, _of_user(error.__traceback__))


def _of_user(trace: TracebackType | None) -> TracebackType | None:
    """The trace without those of our functions that call a user's."""
    while trace is not None:
        folder, name = os.path.split(trace.tb_frame.f_code.co_filename)
        if name not in _CALLERS or "dsm_native" not in folder:
            break
        trace = trace.tb_next
    return trace


def _with_lines(trace: str) -> str:
    """Puts in the lines of source that this process knows and the node did not."""

    def completed(place: re.Match[str]) -> str:
        line = linecache.getline(place[1], int(place[2])).strip()
        return place[0] + f"    {line}\n" * bool(line)

    return _WITHOUT_LINE.sub(completed, trace)


def _told(teller: Callable[[BaseException], Iterable[str]], error: BaseException) -> Iterable[str]:
    try:
        return list(teller(error))
    except BaseException as why:
        return [f"{type(error).__qualname__}, which cannot be told: {type(why).__qualname__}\n"]


def failure_of(data: bytes, trace: str) -> BaseException:
    """The exception again, with its trace as the cause."""
    error: BaseException
    try:
        told = pickle.loads(data)
        error = told if isinstance(told, BaseException) else RuntimeError(repr(told))
    except KeyboardInterrupt:
        raise
    except BaseException as why:  # sys.exit() too
        error = why.with_traceback(None)  # which refers to this frame
    error.__cause__ = RemoteTraceback(_with_lines(trace))
    return error
