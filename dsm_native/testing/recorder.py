"""Record a history from several processes that may be killed at any time.

Each session appends to its own file in a shared directory. The recorder writes an *invoked* record
before an operation and a *returned* record after it, each with one unbuffered write(2). SIGKILL
leaves at worst a torn last line. ``merge`` treats a torn invoked record as an operation that never
started, and a torn returned record as an open operation.

A file only ever has one writer, so the successor of a killed session uses a new name. Recorded
intervals contain the true ones, so a correct store is never reported as incorrect. Times are
CLOCK_MONOTONIC in ns, which all processes on the host share since boot.

A Recorder belongs to one thread of one process. ``merge`` may run while sessions are recording.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from dsm_native._native import steady_time as time
from dsm_native._native.parsing import AnyPath, as_text, parse_path
from dsm_native.testing.history import (
    KINDS,
    HistoryError,
    Operation,
    Plain,
    Session,
    decode_plain,
    encode_plain,
    history,
    numbered_lines,
)

_SUFFIX = ".session.jsonl"


class Outcome:
    """The outcome of an operation in ``Recorder.recording``, which the caller fills in.

    Set ``value`` to the value that a get read, and ``result`` as described in ``Operation``. Call
    ``refuse()`` if the store reported an error that guarantees that the operation had no effect.
    The operation is then omitted from the history.
    """

    __slots__ = ("is_refused", "result", "value")

    def __init__(self) -> None:
        self.value: Plain = None
        self.result: Plain = None
        self.is_refused = False

    def refuse(self) -> None:
        """Mark the operation as failed and known to have had no effect."""
        self.is_refused = True


class Recorder:
    """Write the history of one session to ``directory/<session>.session.jsonl``.

    The directory must exist. A recorder is not thread-safe, and a copy inherited through fork
    refuses to write.

    Raises:
        FileExistsError: If the directory already has a session with this name.
    """

    def __init__(self, directory: AnyPath, session: Session) -> None:
        name = str(as_text(session))
        if not name or "/" in name or name.startswith("."):
            raise HistoryError(
                f"the session name {name!r} is not usable as a file name; "
                "choose one that is not empty, has no '/' and does not start with '.'"
            )
        self.path = Path(parse_path("directory", directory)) / f"{name}{_SUFFIX}"
        self._session = session
        self._pid = os.getpid()
        self._serial = 0
        self._last_ns = 0
        self._pending: dict[str, Plain] | None = None
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        self._file = os.open(self.path, flags, 0o600)
        self._write({"session": encode_plain(session)})

    def invoke(self, kind: str, key: Plain, value: Plain = None, expected: Plain = None) -> None:
        """Record the start of an operation. Call this immediately before the operation.

        If the previous operation neither returned nor was refused, it stays open. The session then
        continues as a new session whose name has a suffix.

        Args:
            kind: The kind of operation. See `Operation`.
            key: The key.
            value: The value to write or add.
            expected: The value or version that a conditional write expects.

        Raises:
            HistoryError: If `kind` is unknown.
        """
        if kind not in KINDS:
            raise HistoryError(f"kind must be one of {KINDS}, not {kind!r}")
        self._serial += 1
        record = {"serial": self._serial, "kind": kind, "key": encode_plain(key)}
        record |= {"value": encode_plain(value), "expected": encode_plain(expected)}
        record["invoked"] = self._tick()
        self._write(record)
        # The call starts after the write, so this later time is a tighter bound. It is recorded
        # when the operation returns. An open operation retains the earlier time.
        self._pending = {"kind": kind, "invoked": self._tick()}

    def returned(self, value: Plain = None, result: Plain = None) -> None:
        """Record that the current operation returned.

        Args:
            value: The value that a get read.
            result: The result, as described in `Operation`.

        Raises:
            HistoryError: If no operation is in progress.
        """
        returned = self._tick()
        pending = self._take_pending()
        record = {"serial": self._serial, "invoked": pending["invoked"], "returned": returned}
        record["result"] = encode_plain(result)
        if pending["kind"] == "get":
            record["value"] = encode_plain(value)
        self._write(record)

    def refused(self) -> None:
        """Record that the current operation failed and is known to have had no effect."""
        self._take_pending()
        self._write({"serial": self._serial, "refused": True})

    @contextmanager
    def recording(
        self, kind: str, key: Plain, value: Plain = None, expected: Plain = None
    ) -> Iterator[Outcome]:
        """Record the operation that a `with` block performs.

        ``with recorder.recording("put", "x", 3) as outcome: outcome.result = region.put("x", 3)``

        If the block raises, the operation stays open unless ``refuse`` was called.

        Args:
            kind: The kind of operation. See `Operation`.
            key: The key.
            value: The value to write or add.
            expected: The value or version that a conditional write expects.

        Yields:
            The `Outcome` to fill in.
        """
        outcome = Outcome()
        self.invoke(kind, key, value, expected)
        try:
            yield outcome
        finally:
            if outcome.is_refused:
                self.refused()
        if not outcome.is_refused:
            self.returned(outcome.value, outcome.result)

    def close(self) -> None:
        """Close the file. Further calls have no effect."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _take_pending(self) -> dict[str, Plain]:
        if self._pending is None:
            raise HistoryError(
                "cannot record an outcome: no operation is in progress; call invoke() first"
            )
        pending, self._pending = self._pending, None
        return pending

    def _tick(self) -> int:
        """Return the current time, strictly later than the previous result."""
        self._last_ns = max(time.monotonic_ns(), self._last_ns + 1)
        return self._last_ns

    def _write(self, record: dict[str, Plain]) -> None:
        if os.getpid() != self._pid:
            raise HistoryError(
                f"the recorder of session {self._session!r} belongs to process {self._pid}, "
                f"not to its forked child {os.getpid()}; create a new Recorder in the child"
            )
        line = json.dumps(record).encode() + b"\n"
        written = os.write(self._file, line)
        if written != len(line):
            raise OSError(
                f"cannot append to {self.path}: only {written} of {len(line)} bytes were written"
            )


def merge(directory: AnyPath) -> list[Operation]:
    """Combine all recorded sessions into one history.

    Args:
        directory: The directory that the recorders wrote to.

    Returns:
        The operations, sorted by invocation time. A torn last line of a file is dropped.

    Raises:
        HistoryError: If any other line is corrupt.
    """
    operations: list[Operation] = []
    for path in sorted(Path(parse_path("directory", directory)).glob(f"*{_SUFFIX}")):
        operations.extend(_read_session(path))
    return history(operations)


def _read_session(path: Path) -> list[Operation]:
    session: Session | None = None
    invoked: dict[int, Operation] = {}
    for number, line in numbered_lines(path, torn=True):
        try:
            record = {name: decode_plain(value) for name, value in json.loads(line).items()}
            if "session" in record:
                session = record["session"]
            elif "kind" in record:
                serial = record.pop("serial")
                invoked[serial] = _announced(session, record)
            elif "refused" in record:
                del invoked[record["serial"]]
            else:
                serial = record.pop("serial")
                invoked[serial] = invoked[serial]._replace(**record)
        except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
            raise HistoryError(f"{path}, line {number}: {error!r}") from error
    return _split_at_open(list(invoked.values()))


def _announced(session: Session | None, record: dict[str, Plain]) -> Operation:
    if session is None:
        raise HistoryError("an operation precedes the name of its session")
    return Operation(session=session, returned=None, **record)


def _split_at_open(operations: list[Operation]) -> list[Operation]:
    """Rename the part of a session that follows an open operation.

    This drops the order between the two parts, so the check can only become more lenient. The open
    operation may take effect after later ones, so retaining the order would report false
    violations.
    """
    part = 1
    renamed = []
    for operation in operations:
        name = f"{operation.session}~{part}" if part > 1 else operation.session
        renamed.append(operation._replace(session=name))
        part += operation.is_open
    return renamed
