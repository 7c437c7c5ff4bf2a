"""Kill a function before each of its engine calls in turn.

A call on one key is atomic even if its process is killed, but the program is responsible for the
state between calls, and between the keys of a call on many. `every_kill` tests those states. It
kills one child with SIGKILL at the first such point, the next child at the second, and so on until
a child finishes.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal
import sys
import traceback
import warnings
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Iterator
from typing import Any

from dsm_native._native.regions.mapping_arguments import iterate_pairs
from dsm_native.exceptions import UsageError
from dsm_native.testing.invariants import InvariantError

_PACKAGE = __name__.partition(".")[0]
_FOLDER = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_OPERATORS = {
    "__getitem__",
    "__setitem__",
    "__delitem__",
    "__contains__",
    "__len__",
    "__iter__",
    "__enter__",
    "__exit__",
    "__aenter__",
    "__aexit__",
    "__next__",
}
_STEPS = {"_invalidate_key": "invalidate"}  # private methods for one key of many, and their labels
_IMMUTABLE_TYPE = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE: methods cannot be replaced
_ARGUMENTS_TEXT_MAX = 60  # characters of a call's arguments


def every_kill(
    function: Callable[[], object],
    invariant: Callable[[], object],
    *,
    setup: Callable[[], object] | None = None,
) -> int:
    """Kill a function before each of its engine calls in turn, and check an invariant.

    Only calls from the function's own process count. In a call on many keys, such as `update`,
    `put_many` or `clear`, each key counts as a call. A method that was bound earlier
    (`put = region.put`) does not count. No kill falls within a batch of a `HashTable`, or between
    writes to raw memory or files. This call blocks until all runs have finished.

    Args:
        function: The function to test, which may be `async`. It runs in a forked child and must
            terminate by itself.
        invariant: Called in this process after each kill and after the complete run. It fails if it
            raises or returns a false value other than None.
        setup: Called in this process before each run to reset the state. If omitted, each run
            starts from the state that the previous run left.

    Returns:
        The number of engine calls that the function makes.

    Raises:
        InvariantError: If the invariant fails, or the function raises. For a failed invariant, the
            message names the next call, its arguments and its line.
        UsageError: If no call was counted.
    """
    name = getattr(function, "__qualname__", repr(function))
    step = 0
    while True:
        step += 1
        if setup is not None:
            setup()
        killed, report = _run(function, step)
        where = f"killed before call {step} of {name}(), {report}" if killed else f"after {name}()"
        if report and not killed:
            raise InvariantError(f"{name}() raised in run {step} before it was killed:\n{report}")
        if step == 1 and not killed:
            raise UsageError(
                f"{name}() made no call of the engine, so nothing was tried; calls by other "
                f"processes do not count, nor those by a name bound earlier (put = region.put)"
            )
        try:
            holds = invariant()
        except Exception as error:
            raise InvariantError(f"{where}, the invariant is broken: {error!r}") from error
        if holds is not None and not holds:
            raise InvariantError(f"{where}, the invariant is broken")
        if not killed:
            return step - 1


def _run(function: Callable[[], object], step: int) -> tuple[bool, str]:
    """Run one child. Return whether it was killed, and the interrupted call or its error."""
    ours, theirs = os.pipe()
    with warnings.catch_warnings():
        # This package's threads tolerate a fork.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        _in_child(function, step, theirs)
    os.close(theirs)
    with open(ours, "rb") as pipe:
        report = pipe.read().decode()
    _, status = os.waitpid(child, 0)
    if status and not report:  # every further run would fail in the same way
        return False, f"its process ended with status {os.waitstatus_to_exitcode(status)}"
    return os.WIFSIGNALED(status), report


def _in_child(function: Callable[[], object], step: int, pipe: int) -> None:
    status = 1
    try:
        _count_calls(step, pipe)
        if inspect.iscoroutine(result := function()):
            asyncio.run(result)
        status = 0
    except BaseException:
        os.write(pipe, traceback.format_exc().encode()[-4096:])
    finally:
        sys.stdout.flush()
        os._exit(status)


class _KillPoints:
    """Counts the points that this process passes, and kills it at point number `last`."""

    def __init__(self, last: int, pipe: int) -> None:
        self._last, self._pipe, self._pid = last, pipe, os.getpid()
        self._count = 0

    def _pass_point(self, describe: Callable[[], str]) -> None:
        self._count += 1
        if self._count == self._last and os.getpid() == self._pid:
            os.write(self._pipe, f"{describe()}{_line()}".encode())
            os.kill(os.getpid(), signal.SIGKILL)

    def count_calls(self, method: Any, label: str) -> Any:
        """Wrap a method so that each call starts with a point."""

        @functools.wraps(method)
        def call(*arguments: Any, **named: Any) -> Any:
            self._pass_point(lambda: label + _format_arguments(arguments[1:], named))
            return method(*arguments, **named)

        return call

    def count_items(self, method: Any, label: str) -> Any:
        """Wrap `put_many` so that a point separates its items."""

        @functools.wraps(method)
        def call(region: Any, items: Any, *arguments: Any, **named: Any) -> Any:
            return method(region, self._separate(items, label), *arguments, **named)

        return call

    def _separate(self, items: Any, label: str) -> Iterator[Any]:
        # `put_many` does not read ahead of a generator, because that may reuse its value.
        count = None
        for key, value in iterate_pairs(items):
            if count == self._count:  # otherwise the previous item has passed a point of its own
                self._pass_point(functools.partial("{}(), before key {!r}".format, label, key))
            count = self._count
            yield key, value


def _count_calls(last: int, pipe: int) -> None:
    """Arrange for this process to be killed before public method call number `last`."""
    points = _KillPoints(last, pipe)
    for kind, name, methods in [(*entry, _methods(entry[0])) for entry in _classes()]:
        for member, method in methods:
            label = f"{name}.{_STEPS.get(member, member)}"
            call = points.count_items(method, label) if member == "put_many" else method
            setattr(kind, member, points.count_calls(call, label))


def _classes() -> list[tuple[type, str]]:
    """Return the public classes and their subclasses, each with its public name."""
    package = sys.modules[_PACKAGE]  # a higher layer, so it is not imported here
    known: dict[type, str] = {}
    for name in package.__all__:
        found = getattr(package, name)  # imports lazily exported classes
        # A type alias may be a foreign class at run time, such as `object`.
        if inspect.isclass(found) and _is_ours(found) and not issubclass(found, BaseException):
            left = [found]
            while left:
                kind = left.pop()
                if not kind.__flags__ & _IMMUTABLE_TYPE:
                    known.setdefault(kind, name)
                left += type.__subclasses__(kind)
    return list(known.items())


def _is_ours(kind: type) -> bool:
    return str(kind.__module__).startswith(_PACKAGE)


def _methods(kind: type) -> list[tuple[str, Any]]:
    """Return the methods of a class, except those that every object has."""
    ours = [base for base in kind.__mro__ if _is_ours(base)]
    names = {name for base in ours for name in vars(base)}
    found = [(name, inspect.getattr_static(kind, name)) for name in sorted(names)]
    return [
        (name, method)
        for name, method in found
        if (not name.startswith("_") or name in _OPERATORS or name in _STEPS)
        and callable(method)
        and not isinstance(method, (type, staticmethod, classmethod))
    ]


def _format_arguments(arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
    parts = [repr(value) for value in arguments]
    text = ", ".join([*parts, *(f"{name}={value!r}" for name, value in named.items())])
    return f"({text if len(text) <= _ARGUMENTS_TEXT_MAX else text[:_ARGUMENTS_TEXT_MAX] + '…'})"


def _line() -> str:
    """Return the current location in the user's program."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_filename.startswith(_FOLDER):
        frame = frame.f_back
    return f" at {frame.f_code.co_filename}:{frame.f_lineno}"
