"""Serializes a task's exception and traceback.

An exception that does not survive pickling is sent as text. If its class cannot be called with its
`args`, it is recreated without `__init__`.

The traceback becomes the exception's cause, as with the standard process pool. It starts at the
user's function. The submitter adds the source lines of notebook cells, which only it knows.
"""

from __future__ import annotations

import contextlib
import linecache
import os
import pickle
import re
import traceback
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any

from dsm_native._native.address_space import explain_memory_error
from dsm_native._native.values import stored_names
from dsm_native._stored import stably_named
from dsm_native._tasks.shipping.pickling import Extension, pickled

if TYPE_CHECKING:
    from concurrent.futures import Future

_CALLERS = {
    "runner.py",
    "worker_endpoint.pyx",
    "namespaces.py",
    "bundle_run.pxi",
    "item_pickles.pyx",
    "payloads.py",
    "record_codec.pyx",
    "record_reader.pxi",
    "unchanged.py",
    "maps.py",
    "memory_limit.py",
    "pool.py",
    "joblib_backend.py",
}
_SHORT_BYTES = 8000  # of each part of an error that must fit into one record
_WITHOUT_LINE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)


class RemoteTraceback(Exception):  # noqa: N818 - it is a cause, not an error of its own
    """The traceback of a task's exception on its node; the cause of the exception raised here."""

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'


class _WithoutInit:
    """Wraps an exception whose class cannot be called with its `args` alone.

    It unpickles as the exception itself, with the same state but without calling `__init__`.
    """

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild_exception, (type(self.error), self.error.args, dict(self.error.__dict__))


@stably_named
def _rebuild_exception(
    kind: type[BaseException], args: tuple[Any, ...], state: dict[str, Any]
) -> BaseException:
    error = kind.__new__(kind, *args)
    error.args = args
    error.__dict__.update(state)
    return error


def failure(error: BaseException, extension: Extension | None = None) -> tuple[bytes, str]:
    """Return the pickled exception and its traceback as text. Never raises."""
    if type(error) is MemoryError:
        explain_memory_error(error)
    trace = "".join(_describe(_format_traceback, error))
    for form in (error, _WithoutInit(error)):
        try:
            data = pickled(form, extension=extension)
            if isinstance(stored_names.loads(data), BaseException):
                return data, trace
        except BaseException:  # the exception's own code may raise anything, even SystemExit
            continue
    # An exception that does not survive pickling is sent as text.
    return pickle.dumps(RuntimeError("".join(_describe(repr, error))), 5), trace


def shorten_failure(error: BaseException, data: bytes, trace: str) -> tuple[bytes, str]:
    """Cut a result of `failure` to fit into a record. A large exception keeps only its text."""
    if len(data) > _SHORT_BYTES:
        text = "".join(_describe(str, error))[: _SHORT_BYTES // 8]
        text += " [shortened, because there is no space to store the complete exception]"
        with contextlib.suppress(Exception):
            data = failure(_rebuild_exception(type(error), (text,), {}))[0]
        if len(data) > _SHORT_BYTES:
            data = pickle.dumps(RuntimeError(f"{type(error).__qualname__}: {text}"), 5)
    return data, trace[: _SHORT_BYTES // 4]


def _format_traceback(error: BaseException) -> list[str]:
    return traceback.format_exception(type(error), error, _user_frames(error.__traceback__))


def _user_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without the leading frames of dsm_native."""
    while trace is not None:
        folder, name = os.path.split(trace.tb_frame.f_code.co_filename)
        if name not in _CALLERS or "dsm_native" not in folder:
            break
        trace = trace.tb_next
    return trace


def _with_lines(trace: str) -> str:
    """Add the source lines that this process has and the node did not."""

    def add_line(match: re.Match[str]) -> str:
        line = linecache.getline(match[1], int(match[2])).strip()
        return match[0] + f"    {line}\n" * bool(line)

    return _WITHOUT_LINE.sub(add_line, trace)


def _describe(
    formatter: Callable[[BaseException], Iterable[str]], error: BaseException
) -> Iterable[str]:
    try:
        return list(formatter(error))
    except BaseException as cause:
        return [
            f"{type(error).__qualname__}, which cannot be formatted: {type(cause).__qualname__}\n"
        ]


def failure_of(data: bytes, trace: str) -> BaseException:
    """Unpickle an exception, and set its remote traceback as the cause."""
    error: BaseException
    try:
        loaded = stored_names.loads(data)
        error = loaded if isinstance(loaded, BaseException) else RuntimeError(repr(loaded))
    except KeyboardInterrupt:
        raise
    except BaseException as cause:  # sys.exit() too
        error = cause.with_traceback(None)  # the traceback refers to this frame
    error.__cause__ = RemoteTraceback(_with_lines(trace))
    return error


def snapshot_of(future: Future[Any]) -> tuple[bool, bool, Any, BaseException | None]:
    """Return whether a future is done and cancelled, and its result and exception.

    From Python 3.15, asyncio reads a future through `_get_snapshot`. The inherited method returns
    the future's fields, which are empty until the outcome is unpickled.
    """
    if not future.done():
        return False, False, None, None
    if future.cancelled():
        return True, True, None, None
    error = future.exception()
    return True, False, future.result() if error is None else None, error
