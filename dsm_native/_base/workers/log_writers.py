"""Has a handler of the program emit a record that a worker has already filtered and formatted.

`emit` would run the formatter again, without the worker's context. For that one write, and under
the handler's lock, the handler therefore gets a formatter that returns the worker's line.
"""

from __future__ import annotations

import logging
from typing import Any

DEFAULT_FORMATTER = logging.Formatter()


class _StandIn:
    """A formatter or a filter with a fixed answer for one record, and otherwise the original."""

    def __init__(self, original: Any, record: logging.LogRecord, line: Any = None) -> None:
        self.original, self._record, self._line = original, record, line
        self._fields = vars(record).copy()

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("original") or DEFAULT_FORMATTER, name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self.original)

    def format(self, record: logging.LogRecord) -> Any:
        fields = vars(record)  # the handler may have edited them, as to mask a secret
        if record is self._record and all(fields.get(k) is v for k, v in self._fields.items()):
            return self._line
        return (self.original or DEFAULT_FORMATTER).format(record)

    def filter(self, record: logging.LogRecord) -> Any:
        return record is self._record or getattr(self.original, "filter", self.original)(record)


def find_original(part: Any) -> Any:
    """Return the program's own formatter or filter, even while another thread writes a line."""
    return part.original if type(part) is _StandIn else part


def write_line(handler: Any, text: Any, record: logging.LogRecord) -> None:
    """Emit a record without filtering it. `text` is its formatter's result, or None."""
    has_own_handle = type(handler).handle is not logging.Handler.handle
    handler.acquire()
    try:
        if text is not None:
            handler.formatter = _StandIn(handler.formatter, record, text)
        if has_own_handle:
            handler.filters = [_StandIn(one, record) for one in handler.filters]
        (handler.handle if has_own_handle else handler.emit)(record)
    finally:
        if text is not None:
            handler.formatter = find_original(handler.formatter)
        if has_own_handle:
            handler.filters = [*map(find_original, handler.filters)]
        handler.release()
