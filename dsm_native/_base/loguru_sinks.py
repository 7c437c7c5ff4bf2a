"""The part of worker_logs.py for loguru.

A worker that has imported loguru replaces its default sink, and those that the program has too, by
one that forwards. That happens after the initializer, which may refer to the sinks by number.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from dsm_native._native import upstream

_settings: Any = None  # of the program that this worker serves
_send: Callable[[dict[str, Any]], object]
_forwarder: int | None = None  # the number of the sink
_is_due = False
_replaced: list[Any] = []  # stopping a sink would compress or delete the program's file


def describe() -> tuple[Any, ...] | None:
    """Return the sinks' names, the lowest level, all levels and the enabled modules, or None."""
    if not upstream.find_imported("loguru") or not (found := upstream.read_loguru_settings()):
        return None
    names, lowest, levels, activation = found
    return [*names.values()], lowest, [*map(tuple, levels.values())], [*activation]


def deliver(fields: dict[str, Any]) -> None:
    """Pass a worker's record to this process's sinks."""
    from loguru import logger

    level = fields["level"]
    try:
        name = logger.level(level.name).name
    except ValueError:  # only the worker has this level
        name = level.no
    logger.patch(lambda record: record.update(fields)).log(name, fields["message"])  # type: ignore


def adopt(settings: Any, send: Callable[[dict[str, Any]], object]) -> None:
    """Note the result of a program's `describe`, for `redirect`."""
    global _settings, _send, _is_due
    _is_due = _is_due or settings != _settings
    _settings, _send = settings, send


def redirect() -> None:
    """Replace the sinks, if this worker has imported loguru and has any that need it."""
    global _forwarder, _is_due
    if _settings is None or not upstream.find_imported("loguru"):
        return
    if not (own := upstream.read_loguru_settings()):
        return
    from loguru import logger

    names, lowest, levels, activation = _settings
    numbers = [number for number, name in own[0].items() if number == 0 or name in names]
    if _forwarder in own[0] and (numbers or _is_due):
        numbers.append(_forwarder)
    if not numbers:
        return
    _replaced.append(upstream.detach_loguru_sinks(numbers))
    for name, number, color, icon in levels:
        with contextlib.suppress(TypeError, ValueError):  # it exists already
            logger.level(name, number, color, icon)
    for prefix, enabled in reversed(activation):
        (logger.enable if enabled else logger.disable)(prefix.removesuffix("."))
    level, _is_due = int(min(lowest, 1 << 30)), False  # infinite if the program has no sink
    _forwarder = logger.add(_forward, level=level, format="{message}", diagnose=False)


def _forward(message: Any) -> None:
    # The formatted message ends with the traceback, which cannot be pickled.
    record = {**message.record, "message": message.removesuffix("\n"), "exception": None}
    if record["name"] == "__mp_main__":
        record["name"] = "__main__"
    _send(record)
