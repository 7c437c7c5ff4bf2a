"""Has a handler of the program emit a record that a worker has already filtered and formatted.

`emit` calls `self.format`, which would run the formatter again without the worker's context. A
*writer* emits such a record instead, so the program's handler is never patched. It is a copy of
the handler that shares its attributes, and whose `format` returns the finished line.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from typing import Any


def write_line(handler: Any, text: Any, record: logging.LogRecord) -> None:
    """Emit a record without filtering it. `text` is its line, or None if it is not formatted."""
    own_kind: Any = type(handler)
    kind = None if _can_emit_itself(handler, text, record) else _derive_writer(own_kind)
    if kind is None:
        handler.acquire()
        try:
            handler.emit(record)
        finally:
            handler.release()
    else:
        writer: Any = object.__new__(kind)
        object.__setattr__(writer, "__dict__", vars(handler))  # a rotation replaces the stream
        object.__setattr__(writer, "dsm_line", (handler, record, text))
        writer.handle(record)


def _can_emit_itself(handler: Any, text: Any, record: logging.LogRecord) -> bool:
    kind = type(handler)
    if kind.handle is not logging.Handler.handle:
        return False
    if text is not None and kind.format is logging.Handler.format:
        with contextlib.suppress(Exception):  # the standard formatter reads only the record
            is_standard = handler.formatter is None or type(handler.formatter) is logging.Formatter
            return is_standard and bool(handler.format(record) == text)
    return text is None


def _filter(writer: Any, record: logging.LogRecord) -> Any:
    handler, own, _ = writer.dsm_line
    return record is own or handler.filter(record)


def _format(writer: Any, record: logging.LogRecord) -> Any:
    handler, own, text = writer.dsm_line
    return text if record is own and text is not None else handler.format(record)


@functools.lru_cache(64)
def _derive_writer(kind: Any) -> Any:
    """Return the class of a handler's writers, or None if they cannot share all of its state."""
    if kind.__basicsize__ != logging.Handler.__basicsize__:  # it has slots, or a compiled base
        return None
    members = {
        "__module__": kind.__module__,
        "__slots__": ("dsm_line",),
        "__class__": property(lambda _: kind),
        "__del__": lambda _: None,  # the handler's own might close the file
        "__eq__": lambda writer, other: writer is other or writer.dsm_line[0] == other,
        "__hash__": lambda writer: hash(writer.dsm_line[0]),
        # As properties, these also precede the shared attributes.
        "filter": property(lambda writer: functools.partial(_filter, writer)),
        "format": property(lambda writer: functools.partial(_format, writer)),
    }
    with contextlib.suppress(Exception):  # the class refuses subclasses
        return type(kind)(kind.__name__, (kind,), members)
    return None
