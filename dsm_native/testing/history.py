"""Histories as plain data: each call, its start and end times, and its result.

An ``Operation`` is a tuple of plain values, so a history can be written by hand, stored as JSON
lines and compared with ``==``. Histories are the checkers' only input. They follow these rules:

- A session is one thread of control. It invokes an operation strictly after the previous one
  returned.
- An operation interrupted by a kill stays *open* (``returned`` is None) and is the last of its
  session. It may have taken effect at any time after ``invoked``, or never.
- The value ``None`` means that the key is absent, so it is never written.
- Times are integers from one clock shared by all sessions. The recorder uses CLOCK_MONOTONIC in ns.
  ``a`` precedes ``b`` in real time if ``a.returned < b.invoked``.

All functions are thread-safe. They are pure or access only the given file.
"""

from __future__ import annotations

import codecs
import json
import os
import re
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from dsm_native._native.parsing import AnyPath, parse_path
from dsm_native.exceptions import DSMError

Plain: TypeAlias = Any  # None, bool, int, float, str, bytes, or a tuple of these
Session: TypeAlias = str | int

KINDS = ("get", "put", "delete", "add", "cas", "put_if_version")


class HistoryError(DSMError, ValueError):
    """The history is malformed, so it cannot be checked."""


class Operation(NamedTuple):
    """One call on one key.

    ==============  ======================  ===================  ===========================
    kind            value                   expected             result
    ==============  ======================  ===================  ===========================
    get             the value read          --                   its version, or None
    put             the value written       --                   its version, or None
    delete          None                    --                   was it there? or None; at
                                                                 weak levels a timestamp
    add             the delta               --                   the new sum, or None
    cas             the value to write      the expected value   True: written; False: not
    put_if_version  the value to write      expected version     the new version; False: not
                                            (0 means absent)     written
    ==============  ======================  ===================  ===========================

    A result of ``None`` means that it was not recorded. A completed cas or put_if_version must
    have one. An open operation has neither a result nor, for a get, a value.
    """

    session: Session
    kind: str
    key: Plain
    value: Plain
    invoked: int
    returned: int | None
    result: Plain = None
    expected: Plain = None

    @property
    def is_open(self) -> bool:
        return self.returned is None

    @property
    def is_failed_condition(self) -> bool:
        """Whether this is a conditional write that reported that it wrote nothing."""
        return self.result is False and self.kind in ("cas", "put_if_version")

    @property
    def may_write(self) -> bool:
        return self.kind != "get" and not self.is_failed_condition

    def precedes(self, other: Operation) -> bool:
        """Return whether this operation returned before `other` was invoked."""
        return self.returned is not None and self.returned < other.invoked

    def describe(self) -> str:
        """Return a short description of the call and its outcome, such as ``put(x, 3)``."""
        arguments = [str(self.key)]
        if self.expected is not None:
            arguments.append(f"if {self.expected!r}")
        if self.kind not in ("get", "delete"):
            arguments.append(repr(self.value))
        outcome = self.value if self.kind == "get" else self.result
        shown = "" if self.is_open or (outcome is None and self.kind != "get") else f"={outcome!r}"
        return f"{self.kind}({', '.join(arguments)}){shown}"


def _operation(row: Sequence[Plain] | Mapping[str, Plain]) -> Operation:
    if type(row) is Operation:
        return row
    try:
        return Operation(**row) if isinstance(row, Mapping) else Operation(*row)
    except TypeError as error:
        raise HistoryError(
            f"{row!r} is not an operation; pass the fields "
            f"{', '.join(Operation._fields)}, of which the last two are optional"
        ) from error


def history(operations: Iterable[Sequence[Plain] | Mapping[str, Plain]]) -> list[Operation]:
    """Validate operations and return them as a history.

    Args:
        operations: Tuples of six to eight fields, or mappings keyed by field name.

    Returns:
        A new list of the operations, sorted by invocation time.

    Raises:
        HistoryError: If the history is malformed. The message names the operations.
    """
    ordered = [_operation(row) for row in operations]
    for operation in ordered:
        _check_plain(operation)
    ordered.sort(key=lambda operation: operation.invoked)
    last_of_session: dict[Session, Operation] = {}
    for operation in ordered:
        _check_fields(operation)
        before = last_of_session.get(operation.session)
        if before is not None:
            if before.returned is None:
                raise HistoryError(
                    f"session {operation.session!r} continues with {operation} after the open "
                    f"operation {before}; continue under a new session name"
                )
            if operation.invoked <= before.returned:
                raise HistoryError(
                    f"session {operation.session!r} invokes {operation} at {operation.invoked}, "
                    f"not after its previous operation {before} returned at {before.returned}"
                )
        last_of_session[operation.session] = operation
    return ordered


def _check_plain(operation: Operation) -> None:
    """Check that times are numbers and compared values are hashable."""
    returned = operation.returned
    if not isinstance(operation.invoked, int | float) or not isinstance(
        operation.invoked if returned is None else returned, int | float
    ):
        raise HistoryError(f"{operation} has a time that is not a number")
    try:
        hash(operation)
    except TypeError as error:
        raise HistoryError(f"{operation} holds an unsupported value: {error}") from error


def _check_fields(operation: Operation) -> None:
    kind, value, result = operation.kind, operation.value, operation.result
    if kind not in KINDS:
        raise HistoryError(f"{operation} has the unknown kind {kind!r}; use one of {KINDS}")
    if operation.returned is None:
        if result is not None or (kind == "get" and value is not None):
            raise HistoryError(f"{operation} is open but has an outcome")
    elif operation.returned < operation.invoked:
        raise HistoryError(f"{operation} returned before it was invoked")
    if value != value or operation.expected != operation.expected:
        raise HistoryError(f"{operation} holds a value that is not equal to itself")
    if kind in ("put", "cas", "put_if_version") and value is None:
        raise HistoryError(f"{operation} writes None, which stands for an absent key")
    if kind == "add" and not isinstance(value, int | float):
        raise HistoryError(f"{operation} adds {value!r}, which is not a number")
    if kind in ("cas", "put_if_version") and operation.returned is not None and result is None:
        raise HistoryError(f"{operation} returned, but does not say whether it wrote")
    if kind == "put_if_version" and type(operation.expected) is not int:
        raise HistoryError(f"{operation} does not specify the expected version")


def encode_plain(value: Plain) -> Plain:
    """JSON form of a value: bytes become ``{"bytes": hex}``, tuples ``{"tuple": [...]}``."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    if isinstance(value, tuple):
        return {"tuple": [encode_plain(item) for item in value]}
    raise TypeError(
        f"cannot record a {type(value).__name__}: a history holds None, bool, int, "
        "float, str, bytes and tuples of them; record a checksum or a serial number "
        "instead"
    )


def decode_plain(value: Plain) -> Plain:
    """Inverse of ``encode_plain``; HistoryError on a JSON value that it never writes."""
    if not isinstance(value, dict | list):
        return value
    if isinstance(value, dict) and len(value) == 1:
        ((form, content),) = value.items()
        if form == "bytes" and isinstance(content, str):
            return bytes.fromhex(content)
        if form == "tuple" and isinstance(content, list):
            return tuple(decode_plain(item) for item in content)
    raise HistoryError(f"{value!r} is not the JSON form of a value in a history")


def write_history(path: AnyPath, operations: Iterable[Operation]) -> None:
    """Write a history as JSON lines, one operation per line.

    Args:
        path: The file to create or replace.
        operations: The history.
    """
    with open(parse_path("path", path), "w", encoding="utf-8") as lines:
        for operation in operations:
            fields = {
                name: encode_plain(value)
                for name, value in zip(Operation._fields, operation, strict=True)
                if value is not None or name in ("value", "returned")
            }
            lines.write(json.dumps(fields) + "\n")


def numbered_lines(path: AnyPath, *, torn: bool = False) -> list[tuple[int, str]]:
    """Return the lines of a history file that are not blank, with their numbers.

    The file is UTF-8, with or without a byte-order mark. With `torn`, text after the last line
    ending is dropped, because a kill may have cut that record short.
    """
    with open(parse_path("path", path), "rb") as file:
        data = file.read()
    try:
        text = codecs.getincrementaldecoder("utf-8-sig")().decode(data, final=not torn)
    except UnicodeError as error:
        raise HistoryError(
            f"cannot read {os.fsdecode(path)}: its encoding is not UTF-8 ({error}); convert it"
        ) from error
    lines = re.split(r"\r*\n|\r", text)[: -1 if torn else None]
    cleaned = (line.lstrip("\ufeff").strip() for line in lines)  # files may have been concatenated
    return [(number, line) for number, line in enumerate(cleaned, start=1) if line]


def read_history(path: AnyPath) -> list[Operation]:
    """Read a history that ``write_history`` wrote.

    Args:
        path: The file to read.

    Returns:
        The operations.

    Raises:
        HistoryError: If a line cannot be parsed. The message names the line.
    """
    operations = []
    for number, line in numbered_lines(path):
        try:
            fields = {name: decode_plain(value) for name, value in json.loads(line).items()}
            operations.append(Operation(**fields))
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            raise HistoryError(f"{os.fsdecode(path)}, line {number}: {error}") from error
    return history(operations)
