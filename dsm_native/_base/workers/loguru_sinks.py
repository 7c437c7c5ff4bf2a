"""The part of worker_logs.py for loguru.

A fork retains its handlers, which filter and format as in the standard pool. Only their writes go
to the program, unless they have a standard stream or loguru's own queue.

Any other worker replaces its default sink, and those that the program has too, by one that forwards
whole records. That happens after the initializer, which may refer to the sinks by number. The
program adds its `extra` and runs its `patcher`.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._base.workers.log_batches import Destination, defer_line
from dsm_native._base.workers.log_values import wrap_value
from dsm_native._native import upstream

_OWN_FIELDS = frozenset({"elapsed", "file", "level", "process", "thread", "time"})  # they pickle
_STREAMS = "<stdout>", "<stderr>"


class Settings(NamedTuple):
    """The configuration of loguru in a program."""

    sinks: dict[int, str]  # their names by number
    lowest: float  # the level, which is infinite without a sink
    levels: list[tuple[Any, ...]]
    activation: list[tuple[str, bool]]
    patcher: str  # its name, or ""
    is_inherited: bool  # whether the worker is a fork


_settings: Settings | None = None  # of the program that this worker serves
_send: Callable[..., object]
_forwarder = -1  # the number of the sink
_is_due = False
_replaced: list[Any] = []  # stopping a sink would compress or delete the program's file


class _Message(str):
    """A formatted record, as a sink gets it."""

    record: dict[str, Any]


def describe(for_forks: bool = False) -> Settings | None:
    """Return this process's settings, or None if it does not use loguru."""
    if not upstream.find_imported("loguru") or not (found := upstream.read_loguru_settings()):
        return None
    sinks, lowest, levels, activation, patcher = found
    name = "" if patcher is None else getattr(patcher, "__name__", type(patcher).__name__)
    return Settings(sinks, lowest, [*map(tuple, levels.values())], [*activation], name, for_forks)


# ---- in the program ------------------------------------------------------------------------------


def _restore(fields: dict[str, Any]) -> dict[str, Any]:
    if exception := fields["exception"]:
        fields["exception"] = upstream.create_loguru_exception(exception)
    return fields


def _write(number: int, text: str, fields: dict[str, Any]) -> None:
    def write(texts: list[str]) -> None:
        message = _Message("".join(texts))
        message.record = _restore(fields)
        upstream.write_to_loguru_sink(number, message)

    if file := upstream.describe_loguru_file(number):
        encoding, size_limit = file
        # A rotation by size may come this much earlier, but no file exceeds its limit.
        defer_line(Destination(number, number, write, lambda: size_limit / 100), text, encoding)
    else:
        write([text])


def _handle(served: list[str], own_patcher: str, fields: dict[str, Any]) -> None:
    settings = describe()
    assert settings is not None
    logger, patcher = upstream.copy_loguru_logger(served)

    def restore(record: dict[str, Any]) -> None:
        record.update(_restore(fields), extra=record["extra"] | fields["extra"])
        if patcher is not None and settings.patcher != own_patcher:
            patcher(record)

    level = fields["level"]
    is_known = any(level.name == name for name, *_ in settings.levels)
    logger.patch(restore).log(level.name if is_known else level.no, "")


# ---- in a worker ---------------------------------------------------------------------------------


def _wrap_record(record: dict[str, Any]) -> dict[str, Any]:
    fields = record | {"exception": record["exception"] and tuple(record["exception"])}
    if fields["name"] == "__mp_main__":
        fields["name"] = "__main__"
    return {name: one if name in _OWN_FIELDS else wrap_value(one) for name, one in fields.items()}


class _InheritedSink:
    """Stands in for the program's sink with this number."""

    def __init__(self, number: int) -> None:
        self._number = number

    def write(self, message: Any) -> None:
        _send(_write, self._number, str(message), _wrap_record(message.record))

    def stop(self) -> None:
        """Leave the sink to the program."""

    def tasks_to_complete(self) -> list[Any]:
        return []


def _forward(message: Any) -> None:
    own = describe()
    assert own is not None
    served = [name for number, name in own.sinks.items() if number != _forwarder]
    _send(_handle, served, own.patcher, _wrap_record(message.record))


def adopt(settings: Settings | None, send: Callable[..., object]) -> None:
    """Note the result of a program's `describe`, for `redirect`."""
    global _settings, _send, _is_due, _forwarder
    _is_due = _is_due or settings != _settings
    _settings, _send = settings, send
    if settings is not None and settings.is_inherited:
        _forwarder = -1  # that of a worker which has forked this one
        for number, name in settings.sinks.items():
            if name not in _STREAMS:
                _replaced.append(upstream.replace_loguru_sink(number, _InheritedSink(number)))


def redirect() -> None:
    """Replace the sinks that need it."""
    global _forwarder, _is_due
    if (settings := _settings) is None:
        return
    if [*settings.sinks] != [0] or settings.patcher:  # a task may be the first to import loguru
        with contextlib.suppress(ImportError):
            importlib.import_module("loguru")
    if (own := describe()) is None:
        return
    from loguru import logger

    names, inherited = {*settings.sinks.values()}, settings.sinks if settings.is_inherited else ()
    added = {number: name for number, name in own.sinks.items() if number not in inherited}
    has_forwarder = added.get(_forwarder) == _forward.__name__ and added.pop(_forwarder)
    numbers = [number for number, name in added.items() if number == 0 or name in names]
    if has_forwarder and (numbers or _is_due):
        numbers.append(_forwarder)
    if not numbers:
        return
    for name, number, color, icon in settings.levels:
        with contextlib.suppress(TypeError, ValueError):  # it exists already
            logger.level(name, number, color, icon)
    for prefix, enabled in reversed(settings.activation):
        (logger.enable if enabled else logger.disable)(prefix.removesuffix("."))
    level, _is_due, _forwarder = int(min(settings.lowest, 1 << 30)), False, min(numbers)
    new = logger.add(_forward, level=level, format=lambda _: "")
    # It takes over a number, because a module that is imported later may call `remove(0)`.
    _replaced.append(upstream.renumber_loguru_sink(new, _forwarder, numbers))
