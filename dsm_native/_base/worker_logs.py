"""Delivers the log records of workers and nodes to the program's handlers, once each.

A worker gets the levels of the program's loggers, and a forwarder on each logger that has handlers
in the program. The program passes a forwarded record to that logger's present handlers, except
those of which the worker has an equal one. A fork keeps its plain files and standard streams.

Each record takes one connection to an abstract Unix socket, so a kill leaves nothing behind. The
worker waits for the reply, so that a task's records precede its result. Both sides check the user.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import socket
import struct
import sys
import threading
from collections.abc import Callable
from functools import partial
from posix import urandom
from typing import Any

from dsm_native._base import loguru_sinks
from dsm_native._base.sockets import open_socket
from dsm_native._base.threads import guarded, join_unless_in_hub, sleep, start_in_new_context
from dsm_native._native.forks import call_in_child

REPLY_S = 1.0  # a program that is busy or stopped for longer handles the record later
BACKLOG = 4096
_CREDENTIALS = struct.Struct("4xI4x")  # the user
# `multiprocessing` configures its logger in each child. PyTorch traces if its logger has a handler.
_UNSHARED = ("multiprocessing", "torch.__trace")
_UNCONFIGURED = (logging.NOTSET, True, False, ())

Identity = tuple[str, str]  # of a handler: its class and its destination
# A logger's level, `propagate`, `disabled`, and the identity and level of each handler.
Logger = tuple[int, bool, bool, tuple[tuple[Identity, int], ...]]
# The level of `logging.disable`, the loggers by name, those whose class a module defines, and
# loguru's settings. A checkpoint may hold these, so they consist of built-in types.
Settings = tuple[int, dict[str, Logger], list[str], Any]

_servers: set[LogServer] = set()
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


def _is_shared_by_forks(handler: logging.Handler) -> bool:
    if type(handler) is logging.FileHandler:
        return handler.stream is not None
    streams = sys.__stdout__, sys.__stderr__
    return type(handler) is logging.StreamHandler and handler.stream in streams


def _is_same_user(connection: socket.socket) -> bool:
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(packed)[0] in (os.geteuid(), 0)


# ---- in the program ------------------------------------------------------------------------------


def describe_logging(for_forks: bool = False) -> Settings | None:
    """Return this process's configuration, or None if no handler needs forwarded records."""
    loggers: dict[str, Logger] = {}
    customized = []
    for name, one in {**logging.root.manager.loggerDict, "": logging.root}.items():
        if isinstance(one, logging.Logger) and name not in _UNSHARED:
            handlers = tuple(
                (_identify(handler), handler.level)
                for handler in one.handlers
                if type(handler) is not logging.NullHandler
                and not (for_forks and _is_shared_by_forks(handler))
            )
            if (logger := (one.level, one.propagate, one.disabled, handlers)) != _UNCONFIGURED:
                loggers[name] = logger
                if name and type(one).__module__ not in ("logging", "__main__"):
                    customized.append(name)
    sinks = loguru_sinks.describe()
    is_needed = sinks or any(logger[3] for logger in loggers.values())
    return (logging.root.manager.disable, loggers, customized, sinks) if is_needed else None


def deliver(message: bytes) -> None:
    """Pass a worker's record to this process's handlers."""
    name, served, is_filtered, fields = pickle.loads(message)
    if name is None:
        loguru_sinks.deliver(fields)
        return
    record = logging.makeLogRecord(fields)
    origin = logging.root.manager.loggerDict.get(record.name, logging.root)
    has_filters = isinstance(origin, logging.Logger) and origin.name == record.name
    if is_filtered or not has_filters or logging.getLogger(record.name).filter(record):
        for handler in logging.getLogger(name).handlers.copy():
            if record.levelno >= handler.level and _identify(handler) not in served:
                handler.handle(record)


class LogServer:
    """Receives the records of workers. They wait in the socket until `start` is called."""

    def __init__(self, receive: Callable[[bytes], object] = deliver) -> None:
        self.address = f"\0dsm-log-{urandom(16).hex()}"
        self._receive = receive
        self._thread: threading.Thread | None = None
        self._listener = open_socket()
        self._listener.setblocking(True)
        self._listener.bind(self.address)
        self._listener.listen(BACKLOG)
        _servers.add(self)

    def start(self) -> None:
        """Start the thread that runs the handlers, unless it runs already."""
        if self._thread is None:
            thread = threading.Thread(target=self._accept, name="dsm-logs", daemon=True)
            start_in_new_context(thread.start)
            self._thread = thread

    def close(self) -> None:
        """Handle the waiting records, and end the thread. In a forked child, do nothing."""
        if self not in _servers:
            return
        _servers.discard(self)
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        if self._thread is None:
            self._listener.close()
        elif self._thread is not threading.current_thread():
            join_unless_in_hub(self._thread, REPLY_S)

    def _accept(self) -> None:
        with self._listener:
            while True:
                try:
                    connection = self._listener.accept()[0]
                except OSError:
                    if self not in _servers:
                        return
                    sleep(REPLY_S / 10)  # no descriptor is free
                    continue
                with connection, contextlib.suppress(OSError):
                    self._serve(connection)

    def _serve(self, connection: socket.socket) -> None:
        if _is_same_user(connection):
            connection.settimeout(10 * REPLY_S)  # its worker may have been stopped
            data = b"".join(iter(partial(connection.recv, 1 << 16), b""))
            if len(data) == 8 + int.from_bytes(data[:8]):  # or its worker was killed
                guarded(self._receive, data[8:], what="a logging handler")
                connection.send(b"\1", socket.MSG_NOSIGNAL)


def _close_in_child() -> None:
    _adopted.clear()
    while _servers:  # or workers would connect to a program that has exited
        _servers.pop()._listener.close()


call_in_child(_close_in_child)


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
    loguru_sinks.adopt(sinks, partial(_send, None, (), True))


def _configure(
    logger: logging.Logger,
    name: str,
    level: int,
    propagate: bool,
    disabled: bool,
    handlers: tuple[tuple[Identity, int], ...],
) -> None:
    logger.level, logger.propagate, logger.disabled = level, propagate, disabled
    levels = dict(handlers)
    own = [one for one in logger.handlers if not isinstance(one, _Forwarder)]
    _replaced.extend(one for one in own if _identify(one) in levels)
    kept = [one for one in own if _identify(one) not in levels]
    lowest = min((level for _, level in handlers), default=None)
    logger.handlers = kept if lowest is None else [*kept, _Forwarder(logger, name, lowest)]


class _Forwarder(logging.Handler):
    """Stands in for the handlers of the program's logger with this name."""

    def __init__(self, logger: logging.Logger, name: str, level: int) -> None:
        super().__init__(level)
        self._logger, self._target = logger, name

    def emit(self, record: logging.LogRecord) -> None:
        try:
            own = [one for one in self._logger.handlers if one is not self]
            queue_handler = getattr(sys.modules.get("logging.handlers"), "QueueHandler", ())
            if any(isinstance(one, queue_handler) for one in own):
                return  # the program forwards the records itself
            served = [_identify(one) for one in own]
            is_filtered = bool(logging.getLogger(record.name).filters)
            if not _send(self._target, served, is_filtered, _list_fields(record)) and not own:
                fallback = logging.lastResort  # the program has exited
                if fallback and record.levelno >= fallback.level:
                    fallback.handle(record)
        except Exception:
            self.handleError(record)


def _list_fields(record: logging.LogRecord) -> dict[str, Any]:
    fields = vars(record) | {"args": None, "exc_info": None}
    if record.args or type(record.msg) is not dict:  # formatters for JSON expand a dict
        fields["msg"] = record.getMessage()
    if record.exc_info and not record.exc_text:
        fields["exc_text"] = logging.Formatter().formatException(record.exc_info)
    if record.name == "__mp_main__":
        fields["name"] = "__main__"
    return fields


def _send(name: str | None, served: Any, is_filtered: bool, fields: dict[str, Any]) -> bool:
    """Send a record, and return whether the program has received it. None stands for loguru."""
    try:
        message = pickle.dumps((name, served, is_filtered, fields))
    except Exception:
        message = pickle.dumps((name, served, is_filtered, _make_picklable(fields)))
    try:
        with open_socket() as connection:
            connection.setblocking(True)
            connection.connect(_address)
            if not _is_same_user(connection):
                return False
            connection.sendall(len(message).to_bytes(8) + message, socket.MSG_NOSIGNAL)
            connection.shutdown(socket.SHUT_WR)
            connection.settimeout(REPLY_S)
            return bool(connection.recv(1))
    except OSError as error:
        return isinstance(error, TimeoutError)


def _make_picklable(value: Any) -> Any:
    if type(value) is dict:
        return {name: _make_picklable(item) for name, item in value.items()}
    try:
        pickle.dumps(value)
    except Exception:
        return str(value)
    return value
