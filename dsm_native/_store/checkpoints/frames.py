"""Writes and reads the frames of a checkpoint. docs/formats.md defines their contents.

The writer collects frames in buffers. For files in a checkpoint directory, a thread writes one
buffer while the next is filled, and all but the last consist of complete disk blocks. The reader
verifies each frame before returning it. A truncated, corrupt or misplaced frame raises CorruptError
with the file and the offset.
"""

from __future__ import annotations

import _queue
import json
import queue
import threading
from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

from dsm_native._base.threads import Thread, is_in_hub
from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.checkpoints.frames import (
    FRAME_HEAD_BYTES,
    FRAME_PAYLOAD_MAX,
    FrameBuffer,
    frame_bytes_padded,
    frame_head,
    frame_is_valid,
    random_number,
    record_at,
)
from dsm_native._native.cluster.nodes import VIRTUAL_NODES, VIRTUAL_NODES_MAX
from dsm_native.exceptions import CorruptError, NewerFormatError

FORMAT = 4  # the newest
BUFFER_BYTES = 4 << 20
BUFFERS = 3
BEGIN, REGIONS, OBJECTS, VALUE, LIVE, ARRAY, TILE, GENS, TILES, END = range(1, 11)
GONE, IMAGE, SUMMARY = range(11, 14)  # from format 3 on


class Frame(NamedTuple):
    """One verified frame. The payload is valid until the next one is read."""

    kind: int
    subject: int
    first: int
    second: int
    payload: memoryview
    offset: int


class FrameWriter:
    """Passes frames in order to `write(buffer)`, from a separate thread if `threaded` is true."""

    def __init__(self, write: Callable[[Any], Any], threaded: bool) -> None:
        self.file: int = random_number()
        self._write = write
        is_native = is_in_hub()  # elsewhere under gevent, a greenlet lets the others run
        queue_class = _queue.SimpleQueue if is_native else queue.SimpleQueue
        thread_class = Thread if is_native else partial(threading.Thread, daemon=True)
        self._free: queue.SimpleQueue[FrameBuffer] = queue_class()
        self._full: queue.SimpleQueue[FrameBuffer | None] = queue_class()
        self._error: BaseException | None = None
        self._thread: threading.Thread | None = None
        self._buffer = FrameBuffer(BUFFER_BYTES, self.file)
        if threaded:
            for _ in range(BUFFERS - 1):
                self._free.put(FrameBuffer(BUFFER_BYTES, self.file))
            self._thread = thread_class(target=self._run, name="dsm-checkpoint")
            self._thread.start()

    def _run(self) -> None:
        while (buffer := self._full.get()) is not None:
            if self._error is None:
                try:
                    self._write(buffer)
                except BaseException as error:
                    self._error = error
            self._free.put(buffer)

    def _flush_buffer(self) -> None:
        if self._thread is None:
            self._write(self._buffer)
            self._buffer.reset(self._buffer.end)
            return
        spare = self._free.get()
        if self._error is not None:
            raise self._error
        spare.follow(self._buffer)
        self._full.put(self._buffer)
        self._buffer = spare

    @property
    def offset(self) -> int:
        """The file offset of the next frame."""
        return int(self._buffer.end)

    def add(self, kind: int, payload: Any, subject: int = 0, first: int = 0) -> None:
        """Append one frame."""
        if not self._buffer.add(kind, payload, subject, first):
            self._flush_buffer()
            if not self._buffer.add(kind, payload, subject, first):
                raise ValueError(
                    f"cannot write a frame of {len(payload)} bytes: it exceeds the size limit"
                )

    def add_text(self, kind: int, content: Any, subject: int = 0) -> None:
        """Append a frame with a JSON payload."""
        self.add(kind, json.dumps(content, separators=(",", ":")).encode(), subject)

    def add_words(self, kind: int, words: bytes, subject: int = 0) -> None:
        """Append 64-bit words in one or more frames. Each has its first word's index in `first`."""
        step = FRAME_PAYLOAD_MAX
        for start in range(0, max(len(words), 1), step):
            self.add(kind, words[start : start + step], subject, start // 8)

    def walk(self, cut: Cut) -> None:
        """Append the objects of all stripes."""
        while not cut.fill(self._buffer):
            self._flush_buffer()

    def finish(self) -> None:
        """Write the remaining frames, and raise any error from writing."""
        if self._thread is None:
            self._flush_buffer()
        else:
            self._full.put(self._buffer)
            self.stop()
        if self._error is not None:
            raise self._error

    def stop(self) -> None:
        """Stop the thread. Stopping it again does nothing."""
        if self._thread is not None:
            self._full.put(None)
            self._thread.join()
            self._thread = None


class FrameReader:
    """Reads and verifies frames.

    Args:
        read: Returns up to the given number of bytes.
        name: The file's name, for error messages.
        offset: The file offset of the first frame to read.
        file: The expected identity of the file, or 0 if it is unknown.
        alone: Whether the source is a file, in which data after the last frame is an error.
    """

    def __init__(
        self,
        read: Callable[[int], bytes],
        name: str,
        offset: int = 0,
        file: int = 0,
        *,
        alone: bool = False,
    ) -> None:
        self.is_file = alone
        self._read = read
        self.name = name
        self.offset = offset
        self.file = file
        self.begins = offset == 0
        self._ahead: Frame | CorruptError | None = None  # read by `value_parts`, but not used

    def damaged(self, what: str) -> CorruptError:
        """Return a CorruptError with the file's name and the current offset."""
        return CorruptError(
            f"corrupt checkpoint file {self.name}: {what}, detected at offset {self.offset:,}; "
            "use an earlier checkpoint or a backup"
        )

    def _read_exactly(self, size: int) -> bytes:
        data = self._read(size)
        if len(data) == size or not data:
            return data or b""
        parts = [data]
        size -= len(data)
        while size > 0 and (data := self._read(size)):
            parts.append(data)
            size -= len(data)
        return b"".join(parts)

    def next(self, buffer: memoryview | None = None) -> Frame:
        """Read and verify the next frame, in `buffer` if given. That must fit any frame."""
        if (ahead := self._ahead) is not None:
            self._ahead = None
            if isinstance(ahead, CorruptError):
                raise ahead
            return ahead
        head = self._read_exactly(FRAME_HEAD_BYTES)
        if len(head) < FRAME_HEAD_BYTES:
            raise self.damaged(f"the file ends after {len(head)} bytes of a frame header")
        found = frame_head(head, self.offset, self.file)
        if found is None:
            raise self.damaged("invalid frame header")
        kind, size, subject, first, second, file = found
        padded_size = frame_bytes_padded(size) - FRAME_HEAD_BYTES
        rest = self._read_exactly(padded_size)
        if len(rest) < padded_size:
            raise self.damaged(f"the file ends within a frame of {padded_size:,} bytes")
        data: bytes | memoryview
        if buffer is None:
            data = head + rest
        else:
            data = buffer[: FRAME_HEAD_BYTES + padded_size]
            data[:FRAME_HEAD_BYTES], data[FRAME_HEAD_BYTES:] = head, rest
        if not frame_is_valid(data):
            raise self.damaged("frame checksum mismatch")
        if (kind == BEGIN) != self.begins:
            raise self.damaged("the begin frame is missing or misplaced")
        self.begins = False
        self.file = file
        payload = memoryview(data)[FRAME_HEAD_BYTES : FRAME_HEAD_BYTES + size]
        frame = Frame(kind, subject, first, second, payload, self.offset)
        self.offset += len(data)
        return frame

    def all(self) -> Iterator[Frame]:
        """Yield the remaining frames, including the end frame."""
        while True:
            frame = self.next()
            if frame.kind == END and self.is_file and self._read(1):
                raise self.damaged("extra bytes after the last frame")
            yield frame
            if frame.kind == END:
                return

    def value_parts(
        self, first: Frame, start: int, size: int, held: int = 1
    ) -> Generator[memoryview]:
        """Yield the `size` bytes of a value, which are at `start` in `first` and the next frames.

        A frame that is corrupt or does not continue the value ends it early, and is left to `next`.
        Only the latest `held` parts are valid. Their memory is reused, because the page faults of
        new memory would take longer than reading and verifying.
        """
        capacity = frame_bytes_padded(FRAME_PAYLOAD_MAX)
        buffers = cycle(memoryview(bytearray(capacity)) for _ in range(held))
        frame, head, offset = first, bytes(first.payload[:start]), 0
        while (frame.kind, frame.first, bytes(frame.payload[:start])) == (VALUE, offset, head):
            offset += len(frame.payload) - start
            if offset > size:
                raise CorruptError("the parts of a large value exceed its size")
            yield frame.payload[start:]
            if offset == size:
                return
            try:
                frame = self.next(next(buffers))
            except CorruptError as error:
                self._ahead = error
                return
        self._ahead = frame

    def text(self, frame: Frame) -> Any:
        """Decode a frame's JSON payload."""
        try:
            return json.loads(bytes(frame.payload))
        except (ValueError, RecursionError) as error:
            raise self.damaged(f"invalid JSON in a frame ({error})") from None

    def field(self, content: Any, key: str, kind: type, low: int = 0, high: int = 1 << 64) -> Any:
        """Return a field of a JSON frame after checking its type and, for an int, its range."""
        value: Any = content.get(key) if isinstance(content, dict) else None
        valid = type(value) is kind
        if valid and kind is int:
            valid = low <= value <= high
        elif valid and kind is str:  # JSON allows lone surrogates, which no name can hold
            valid = not any("\ud800" <= character <= "\udfff" for character in value)
        if not valid:
            raise self.damaged(f"field {key!r} has the invalid value {value!r}")
        return value


class ValueParts:
    """Assembles a large value from its VALUE frames."""

    def __init__(self) -> None:
        self._head, self._value = b"", bytearray()

    def add(self, frame: Frame) -> tuple[bytes, bytearray] | None:
        """Add a part. After the last one, return the record header with the key, and the value."""
        found = record_at(frame.payload, 0, False)
        if found is None:
            raise CorruptError("a part of a large value has no record")
        *_, start, size = found
        head, part = bytes(frame.payload[:start]), frame.payload[start:]
        if frame.first == 0:
            self._head, self._value = head, bytearray()
        if head != self._head or frame.first != len(self._value) or frame.first + len(part) > size:
            raise CorruptError("the parts of a large value are out of order")
        self._value += part
        if len(self._value) < size:
            return None
        value, self._value = self._value, bytearray()
        return head, value


def check_format(found: object, path: str) -> None:
    """Check the format number of a checkpoint file or manifest. All earlier formats are readable.

    Raises:
        NewerFormatError: If a newer release wrote the file.
        CorruptError: If `found` is not a format number.
    """
    if type(found) is not int or found < 1:
        raise CorruptError(f"{path}: {found!r} is not a checkpoint format number, at offset 0")
    if found > FORMAT:
        raise NewerFormatError(
            f"cannot read {path}: a newer release of dsm_native wrote it in checkpoint format "
            f"{found}, and this release reads formats up to {FORMAT}; upgrade dsm_native"
        )


def begin_of(reader: FrameReader) -> dict[str, Any]:
    """Read and validate a file's first frame, and return its fields."""
    content: dict[str, Any] = reader.text(reader.next())
    check_format(reader.field(content, "format", int), reader.name)
    stripes = reader.field(content, "stripes", int, 1, 1 << 16)
    nodes = reader.field(content, "nodes", int, 1, 63)
    reader.field(content, "replicas", int, 1, min(5, nodes))
    content.setdefault("virtual_nodes", VIRTUAL_NODES)  # format 1 has none
    reader.field(content, "virtual_nodes", int, 1, VIRTUAL_NODES_MAX)
    reader.field(content, "cluster", str)
    reader.field(content, "before", str)
    try:
        seed = int(reader.field(content, "seed", str), 16)
    except ValueError:
        seed = 0
    if not 0 < seed < 1 << 64 or stripes & (stripes - 1):
        raise reader.damaged("invalid seed or stripe count in the first frame")
    return content | {"seed": seed}
