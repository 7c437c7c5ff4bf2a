"""Delivers the log records of workers and nodes to the program's handlers, once each.

A worker gets the levels of the program's loggers, and a forwarder on each logger that has handlers
in the program. The program passes a forwarded record to that logger's present handlers, except
those of which the worker has an equal one. log_channel.py carries the records.

A *twin* is the worker's copy of a handler of the program, from a fork or from the top level of the
script. Its filters and its formatter run in the worker, where they see the live traceback and the
context variables. The program then only writes the line (log_writers.py). A fork retains the
handlers of plain files and streams, and writes to those itself.
"""

from __future__ import annotations

import contextlib
import io
import logging
import math
import pickle
import sys
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.workers import log_channel, loguru_sinks
from dsm_native._base.workers.log_batches import PIPE_BYTES, Destination, defer_line, flush_lines
from dsm_native._base.workers.log_values import wrap_value
from dsm_native._base.workers.log_writers import DEFAULT_FORMATTER, find_original, write_line
from dsm_native._native.forks import call_in_child

# `multiprocessing` configures its logger in each child. PyTorch traces if its logger has a handler.
_UNSHARED = ("multiprocessing", "torch.__trace")
_UNCONFIGURED = (logging.NOTSET, True, False, ())
# The modules and names of the handlers that do nothing with a record but write its line.
_PLAIN_HANDLERS = frozenset({
    ("logging", "StreamHandler"), ("logging", "FileHandler"),
    ("logging.handlers", "RotatingFileHandler"), ("logging.handlers", "TimedRotatingFileHandler"),
    ("logging.handlers", "WatchedFileHandler"), ("tqdm.contrib.logging", "TqdmLoggingHandler"),
})  # fmt: skip

Identity = tuple[str, str]  # of a handler: its class and its destination


class Handler(NamedTuple):
    """A handler of the program."""

    key: int  # its id, which its copy in a fork has too
    identity: Identity
    level: int
    style: tuple[str, ...]  # describes its formatter and its filters


Logger = tuple[int, bool, bool, tuple[Handler, ...]]  # with its level, `propagate` and `disabled`
# The level of `logging.disable`, the loggers by name, those whose class a module defines, and
# loguru's settings.
Settings = tuple[int, dict[str, Logger], list[str], Any]
# What a twin has made of a record: its text if it has formatted one, and its fields if a filter has
# returned another record. None stands for a record that a filter has refused.
Line = tuple[Any, dict[str, Any] | None] | None

_replaced: list[Any] = []  # freeing an inherited handler would write its buffer again
_adopted: dict[str, Logger] = {}
_address = ""  # of the program that this worker serves


def _identify(handler: logging.Handler) -> Identity:
    stream = vars(handler).get("stream", "")
    names = (one for one in ("stdout", "stderr") if stream in _list_streams(one))
    destination = getattr(handler, "baseFilename", next(names, getattr(stream, "name", None)))
    return type(handler).__qualname__, str(destination)


def _list_streams(name: str) -> tuple[Any, Any]:
    return getattr(sys, name), getattr(sys, f"__{name}__")


def _describe_style(handler: logging.Handler) -> tuple[str, ...]:
    parts = [*map(find_original, [handler.formatter, *handler.filters])]
    names = [getattr(one, "__qualname__", type(one).__qualname__) for one in parts]
    fields = [item for one in parts for item in getattr(one, "__dict__", {}).items()]
    return *names, *(f"{name}={value}" for name, value in fields if type(value) is str)


def _filter_and_format(handler: Any, record: logging.LogRecord) -> tuple[Any, Any] | None:
    """Return the text or None, and the record that has passed the filters. Or return None."""
    if not (passed := handler.filter(record)):
        return None
    record, text = passed if isinstance(passed, logging.LogRecord) else record, None
    if handler.formatter is not None or isinstance(handler, logging.StreamHandler):
        with contextlib.suppress(Exception):  # the handler's `emit` then reports the error
            text = (handler.formatter or DEFAULT_FORMATTER).format(record)
    return text, record


# ---- in the program ------------------------------------------------------------------------------


def _is_shared_by_forks(handler: Any, is_replacement: bool) -> bool:
    kind = type(handler)
    if kind is logging.FileHandler:
        return handler.stream is not None
    if kind is logging.StreamHandler:
        return handler.stream in (sys.__stdout__, sys.__stderr__)
    if kind is getattr(sys.modules.get("rich.logging"), "RichHandler", None):
        # It takes a millisecond for a line, so one thread cannot serve many workers. A live display
        # replaces the streams, and a replacement could inherit the console's lock from the program.
        is_plain = {type(handler.console.file), type(sys.stderr)} == {io.TextIOWrapper}
        return is_plain and not (handler.console.record or is_replacement)
    return False


def describe_logging(for_forks: bool = False, is_replacement: bool = False) -> Settings | None:
    """Return this process's configuration, or None if no handler needs forwarded records."""
    loggers: dict[str, Logger] = {}
    customized = []
    for name, one in {**logging.root.manager.loggerDict, "": logging.root}.items():
        if isinstance(one, logging.Logger) and name not in _UNSHARED:
            handlers = tuple(
                Handler(id(handler), _identify(handler), handler.level, _describe_style(handler))
                for handler in one.handlers
                if type(handler) is not logging.NullHandler
                and not (for_forks and _is_shared_by_forks(handler, is_replacement))
            )
            if (logger := (one.level, one.propagate, one.disabled, handlers)) != _UNCONFIGURED:
                loggers[name] = logger
                if name and type(one).__module__ not in ("logging", "__main__"):
                    customized.append(name)
    sinks = loguru_sinks.describe(for_forks)
    is_needed = sinks or any(logger[3] for logger in loggers.values())
    return (logging.root.manager.disable, loggers, customized, sinks) if is_needed else None


def deliver(message: bytes) -> None:
    """Pass a worker's record to this process's handlers."""
    function, *arguments = pickle.loads(message)
    function(*arguments)


def _handle_record(
    name: str, served: list[Identity], is_filtered: bool, lines: dict[int, Line], fields: Any
) -> None:
    record = _create_record(fields)
    origin = logging.root.manager.loggerDict.get(record.name, logging.root)
    has_filters = isinstance(origin, logging.Logger) and origin.name == record.name
    if not is_filtered and has_filters:
        if not (passed := logging.getLogger(record.name).filter(record)):
            return
        record = passed if isinstance(passed, logging.LogRecord) else record
    for handler in logging.getLogger(name).handlers.copy():
        if record.levelno < handler.level or (served and _identify(handler) in served):
            continue
        if line := lines.get(id(handler)):
            _emit(handler, line[0], record if line[1] is None else _create_record(line[1]))
        elif id(handler) in lines:
            continue
        elif not _is_plain(handler):
            handler.handle(record)
        elif prepared := _filter_and_format(handler, record):
            _emit(handler, *prepared)


def _is_plain(handler: Any) -> bool:
    kind, own = type(handler), vars(handler)
    return (kind.__module__, kind.__name__.lstrip("_")) in _PLAIN_HANDLERS and (
        type(own.get("stream")) is io.TextIOWrapper and "emit" not in own
    )


def _emit(handler: Any, text: Any, record: logging.LogRecord) -> None:
    if type(text) is str and _is_plain(handler):

        def write(texts: list[str]) -> None:
            write_line(handler, handler.terminator.join(texts), record)

        file = getattr(handler, "baseFilename", None)
        destination = Destination(handler, file, write, partial(_find_capacity, handler))
        defer_line(destination, text, getattr(handler.stream, "encoding", "ascii"))
    else:
        if isinstance(handler, logging.StreamHandler):  # it may have deferred lines
            flush_lines()
        write_line(handler, None if handler.formatter is None else text, record)


def _find_capacity(handler: Any) -> float:
    if not getattr(handler, "maxBytes", 0):
        return math.inf if isinstance(handler, logging.FileHandler) else PIPE_BYTES
    with handler.lock, contextlib.suppress(AttributeError, OSError, ValueError):  # it is closed
        return int(handler.maxBytes - handler.stream.tell())
    return 0


def _create_record(fields: dict[str, Any]) -> logging.LogRecord:
    record = logging.LogRecord.__new__(logging.LogRecord)  # the worker has run the record factory
    vars(record).update(fields)
    return record


# ---- in a worker ---------------------------------------------------------------------------------


def adopt_logging(address: str, settings: Settings | None) -> None:
    """Log for the program with these settings from now on, in place of any earlier one."""
    global _address
    _address, earlier = address, _adopted.copy()
    disabled, loggers, customized, sinks = settings or (logging.NOTSET, {}, [], None)
    # A library such as astropy fails at its import if its logger exists with the standard class.
    existing = logging.root.manager.loggerDict
    absent = {name for name in customized if not isinstance(existing.get(name), logging.Logger)}
    loggers = {name: logger for name, logger in loggers.items() if name not in absent}
    if earlier and "" not in loggers:
        loggers = {**loggers, "": (logging.WARNING, *_UNCONFIGURED[1:])}
    for name in earlier.keys() | loggers.keys():
        if earlier.get(name) != loggers.get(name):  # what an initializer has set stays otherwise
            for alias in (name, "__mp_main__") if name == "__main__" else (name,):
                _configure(logging.getLogger(alias), name, *loggers.get(name, _UNCONFIGURED))
    _adopted.clear()
    _adopted.update(loggers)
    logging.disable(disabled)  # this also clears the loggers' cached levels
    loguru_sinks.adopt(sinks, _send)


def _configure(
    logger: logging.Logger,
    name: str,
    level: int,
    propagate: bool,
    disabled: bool,
    handlers: tuple[Handler, ...],
) -> None:
    logger.level, logger.propagate, logger.disabled = level, propagate, disabled
    identities = {one.identity for one in handlers}
    own = [one for one in logger.handlers if not isinstance(one, _Forwarder)]
    copies = [one for one in own if _identify(one) in identities]
    _replaced.extend(copies)
    kept = [one for one in own if one not in copies]
    if handlers:
        forwarder = _Forwarder(logger, name, handlers, _find_twins(handlers, copies))
        kept.insert(own.index(copies[0]) if copies else len(kept), forwarder)
    logger.handlers = kept


def _find_twins(handlers: tuple[Handler, ...], copies: list[Any]) -> list[tuple[Handler, Any]]:
    """Pair the handlers with those copies that have the same formatter and filters."""
    twins, left = [], {id(one): one for one in copies}
    for handler in handlers:
        for key in sorted(left, key=handler.key.__ne__):  # a fork's own copy is first
            copy = left[key]
            if (_identify(copy), _describe_style(copy)) == (handler.identity, handler.style):
                twins.append((handler, left.pop(key)))
                break
    return twins


class _Forwarder(logging.Handler):
    """Stands in for the handlers of the program's logger with this name."""

    def __init__(
        self,
        logger: logging.Logger,
        name: str,
        handlers: tuple[Handler, ...],
        twins: list[tuple[Handler, logging.Handler]],
    ) -> None:
        super().__init__(min(one.level for one in handlers))
        self._logger, self._target, self._twins = logger, name, twins

    def setFormatter(self, fmt: logging.Formatter | None) -> None:  # noqa: N802
        for _, twin in self._twins:  # an initializer has taken this object for one of them
            twin.setFormatter(fmt)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            own = [one for one in self._logger.handlers if not isinstance(one, _Forwarder)]
            queue_handler = getattr(sys.modules.get("logging.handlers"), "QueueHandler", ())
            if any(isinstance(one, queue_handler) for one in own):
                return  # the program forwards the records itself
            is_filtered = bool(logging.getLogger(record.name).filters)
            if record.name == "__mp_main__":
                record.name = "__main__"
            lines = {
                handler.key: _prepare_line(twin, record)
                for handler, twin in self._twins
                if record.levelno >= handler.level
            }
            arguments = self._target, [*map(_identify, own)], is_filtered
            if not _send(_handle_record, *arguments, lines, _list_fields(record)) and not own:
                fallback = logging.lastResort  # the program has exited
                if fallback and record.levelno >= fallback.level:
                    fallback.handle(record)
        except Exception:
            self.handleError(record)


def _prepare_line(twin: logging.Handler, record: logging.LogRecord) -> Line:
    if (prepared := _filter_and_format(twin, record)) is None:
        return None
    text, passed = prepared
    return wrap_value(text), None if passed is record else _list_fields(passed)


def _list_fields(record: logging.LogRecord) -> dict[str, Any]:
    fields = vars(record) | {"args": None}
    if record.args or type(record.msg) is not dict:  # formatters for JSON expand a dict
        fields["msg"] = record.getMessage()
    elif record.msg.get("exc_info") is True:  # structlog's formatter would ask for the exception
        fields["msg"] = record.msg | {"exc_info": sys.exception()}
    wrapped: dict[str, Any] = wrap_value(fields)
    return wrapped


def _send(*call: Any) -> bool:
    """Have the program call a function with these arguments. Return False if it has exited."""
    return log_channel.send_record(_address, pickle.dumps(call))


def _start_over_in_child() -> None:
    _adopted.clear()
    log_channel.close_in_child()


call_in_child(_start_over_in_child)
