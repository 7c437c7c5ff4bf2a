"""The parent's logging configuration, as a pool's workers get it.

A worker gets the level, filters and handlers that each logger had when the pool was created. It
writes to plain files and standard streams itself. It sends records for all other handlers, and for
loguru, to the parent and waits until they are handled. A task's lines therefore precede its result.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import os
import pickle
import socket
import struct
import sys
import threading
from multiprocessing.connection import Connection
from posix import urandom
from typing import Any

from dsm_native._base.sockets import open_socket
from dsm_native._base.threads import guarded
from dsm_native._native import upstream
from dsm_native.shipping.pickling import pickled

_STREAMS = ("stdout", "stderr")
_replaced: list[Any] = []  # freeing a worker's inherited handlers would write their buffers again
_CREDENTIALS = struct.Struct("3i")  # process, user, group


class LogServer:
    """Passes records from workers to the parent's handlers. It starts with the first handler."""

    def __init__(self) -> None:
        self.address = f"\0dsm-log-{urandom(16).hex()}"
        self._handlers: list[logging.Handler | None] = []
        self._listener: socket.socket | None = None
        self._pid = os.getpid()

    def add(self, handler: logging.Handler | None) -> int:
        """Return the index by which workers name the handler. None stands for loguru."""
        if self._listener is None:
            self._listener = open_socket()
            self._listener.bind(self.address)
            self._listener.listen(128)
            threading.Thread(target=self._accept, args=(self._listener,), daemon=True).start()
        self._handlers.append(handler)
        return len(self._handlers) - 1

    def close(self) -> None:
        """Stop accepting workers. The thread of each connection exits with its worker."""
        if self._listener is not None and self._pid == os.getpid():
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with listener, contextlib.suppress(OSError):
            while True:
                with listener.accept()[0] as peer:
                    peer.setblocking(True)
                    if _is_same_user(peer):
                        connection = Connection(peer.detach())
                        threading.Thread(
                            target=self._serve, args=(connection,), daemon=True
                        ).start()

    def _serve(self, connection: Connection) -> None:
        with connection, contextlib.suppress(EOFError, OSError):
            while True:
                guarded(self._handle, connection.recv_bytes())
                connection.send_bytes(b"")

    def _handle(self, message: bytes) -> None:
        index, fields = pickle.loads(message)
        handler = self._handlers[index]
        if handler is not None:
            handler.handle(logging.makeLogRecord(fields))
            return
        logger, level = sys.modules["loguru"].logger, fields["level"]
        try:
            name = logger.level(level.name).name
        except ValueError:  # only the worker has this level
            name = level.no
        logger.patch(lambda record: record.update(fields)).log(name, fields["message"])


def _is_same_user(peer: socket.socket) -> bool:
    packed = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(packed)[1] in (os.geteuid(), 0)


class _Client(threading.local):
    """One thread's connection to the parent."""

    def __init__(self, address: str) -> None:
        self._address, self._pid = address, 0

    def send(self, index: int, fields: dict[str, Any]) -> None:
        try:
            message = pickle.dumps((index, fields))
        except Exception:
            message = pickle.dumps((index, _make_picklable(fields)))
        with contextlib.suppress(OSError, EOFError):  # the pool has ended
            if self._pid != os.getpid():
                with open_socket() as parent:
                    parent.setblocking(True)
                    parent.connect(self._address)
                    self._connection, self._pid = Connection(parent.detach()), os.getpid()
            self._connection.send_bytes(message)
            self._connection.recv_bytes()


def _make_picklable(value: Any) -> Any:
    if type(value) is dict:
        return {name: _make_picklable(item) for name, item in value.items()}
    try:
        pickle.dumps(value)
    except Exception:
        return str(value)
    return value


class _Forwarder(logging.Handler):
    def __init__(self, client: _Client, index: int) -> None:
        super().__init__()
        self._client, self._index = client, index

    def emit(self, record: logging.LogRecord) -> None:
        try:
            record = copy.copy(record)
            if record.exc_info and not record.exc_text:
                record.exc_text = logging.Formatter().formatException(record.exc_info)
            record.msg, record.args, record.exc_info = record.getMessage(), None, None
            self._client.send(self._index, vars(record))
        except Exception:
            self.handleError(record)


def _identify(handler: logging.Handler) -> tuple[str, str | None]:
    """Return the class name and the destination, which are the same in every process."""
    stream = vars(handler).get("stream")
    standard = next((name for name in _STREAMS if stream is getattr(sys, name)), None)
    return type(handler).__qualname__, getattr(handler, "baseFilename", standard)


class LogSettings:
    """A picklable snapshot of this process's loggers."""

    def __init__(self, server: LogServer) -> None:
        self._address, self._disabled = server.address, logging.root.manager.disable
        loggers = {**logging.root.manager.loggerDict, "": logging.root}
        self._loggers = {
            name: (
                one.level,
                one.propagate,
                one.disabled,
                _try_pickle(one.filters),
                [_describe(handler, server) for handler in one.handlers],
            )
            for name, one in loggers.items()
            if isinstance(one, logging.Logger) and (not name or _is_configured(one))
        }
        self._loguru = None
        if (settings := upstream.read_loguru_settings()) is not None:
            lowest, levels, activation = settings
            self._loguru = server.add(None), lowest, [*map(tuple, levels.values())], activation

    def apply(self, is_fork: bool) -> None:
        """Configure this worker's loggers. A fork retains the files and streams that it has."""
        client = _Client(self._address)
        logging.disable(self._disabled)
        for name, (level, propagate, disabled, filters, handlers) in self._loggers.items():
            # A guarded script's own logger has another name in a worker.
            for alias in (name, "__mp_main__") if name == "__main__" and not is_fork else (name,):
                logger = logging.getLogger(alias)
                logger.setLevel(level)
                logger.propagate, logger.disabled = propagate, disabled
                logger.filters = logger.filters or (pickle.loads(filters) if filters else [])
                _replaced.extend(logger.handlers)
                own = {_identify(one): one for one in reversed(logger.handlers) if is_fork}
                logger.handlers = [
                    _rebuild(logger, client, own.pop(one[0], None), *one) for one in handlers
                ]
        if self._loguru is not None:
            _forward_loguru(client, is_fork, *self._loguru)


def _is_configured(logger: logging.Logger) -> bool:
    return any(
        (logger.level, logger.handlers, logger.filters, logger.disabled, not logger.propagate)
    )


def _try_pickle(value: Any) -> bytes | None:
    with contextlib.suppress(Exception):
        return pickled(value) if value else None
    return None


def _describe(handler: logging.Handler, server: LogServer) -> tuple[Any, ...]:
    """Return the handler's identity, its level, and its settings or its index in the server."""
    identity = _identify(handler)
    if type(handler) is logging.NullHandler:
        return identity, handler.level, None
    if type(handler) in (logging.FileHandler, logging.StreamHandler) and identity[1]:
        encoding = getattr(handler, "encoding", None), getattr(handler, "errors", None)
        if settings := _try_pickle((encoding, handler.formatter, handler.filters)):
            return identity, handler.level, settings
    return identity, handler.level, server.add(handler)


def _rebuild(
    logger: logging.Logger,
    client: _Client,
    inherited: logging.Handler | None,
    identity: Any,
    level: int,
    how: bytes | int | None,
) -> logging.Handler:
    handler: logging.Handler
    if how is None:
        return logging.NullHandler()
    if isinstance(how, int):
        handler = _Forwarder(client, how)
    elif inherited is not None:
        handler = inherited
    else:
        (encoding, errors), formatter, filters = pickle.loads(how)
        if identity[0] == "StreamHandler":
            handler = logging.StreamHandler(getattr(sys, identity[1]))
        else:
            handler = logging.FileHandler(identity[1], "a", encoding, True, errors)
        handler.formatter, handler.filters = formatter, filters

    def is_needed(_record: logging.LogRecord) -> bool:
        """A module that is imported later, or the initializer, may add the same handler again."""
        others = (one for one in logger.handlers if not hasattr(one, "from_parent"))
        return identity not in map(_identify, others)

    vars(handler)["from_parent"] = True
    handler.setLevel(level)
    handler.filters.insert(0, is_needed)
    return handler


def _forward_loguru(
    client: _Client,
    is_fork: bool,
    index: int,
    lowest: float,
    levels: list[Any],
    activation: list[Any],
) -> None:
    from loguru import logger

    def send(message: Any) -> None:
        # The formatted message ends with the traceback, which cannot be pickled.
        record = {**message.record, "message": message.removesuffix("\n"), "exception": None}
        if record["name"] == "__mp_main__":
            record["name"] = "__main__"
        client.send(index, record)

    if is_fork:
        _replaced.append(upstream.detach_loguru_sinks())
    logger.remove()
    for name, number, color, icon in levels:
        with contextlib.suppress(TypeError, ValueError):  # it exists already
            logger.level(name, number, color, icon)
    for prefix, enabled in reversed(activation):
        (logger.enable if enabled else logger.disable)(prefix.removesuffix("."))
    if lowest != float("inf"):  # the parent has no sink
        logger.add(send, level=int(lowest), format="{message}", backtrace=False, diagnose=False)
