# Builds the frames of checkpoint files in a private buffer, and verifies frames that are read.
#
# No data from a file is used before its frame has been verified.
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_OK, dsm_os_random_u64, dsm_status, uint32_t, uint64_t, uint8_t,
)
from libc.stdlib cimport free
from libc.string cimport memcpy

from dsm_native.exceptions import CorruptError


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *bytes, size_t length, uint64_t seed) noexcept


cdef extern from "checkpoint/reload.h" nogil:
    void dsm_marks_sort(dsm_mark *marks, uint64_t count) noexcept


cdef extern from "stdlib.h" nogil:
    int posix_memalign(void **memory, size_t alignment, size_t size) noexcept

cdef enum:
    BLOCK_BYTES = 4096  # a multiple of the sector size of disks

DISK_BLOCK_BYTES = BLOCK_BYTES
FRAME_HEAD_BYTES = sizeof(dsm_frame)
FRAME_PAYLOAD_MAX = DSM_FRAME_BYTES_MAX


def hash64(data, uint64_t seed=0):
    """Return the package's 64-bit hash of a buffer."""
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    cdef uint64_t result = dsm_hash64(buffer.buf, <size_t>buffer.len, seed)
    PyBuffer_Release(&buffer)
    return result


def random_number():
    """Return a random nonzero 64-bit number."""
    return dsm_os_random_u64() | 1


def frame_bytes_padded(uint64_t payload):
    """Return the size in a file of a frame with this many payload bytes."""
    return dsm_frame_bytes_padded(payload)


cdef class FrameBuffer:
    """Complete frames in page-aligned private memory. It exports the filled part as a buffer."""

    def __cinit__(self, uint64_t capacity, uint64_t file):
        cdef void *memory = NULL
        if posix_memalign(&memory, DISK_BLOCK_BYTES, capacity):
            raise MemoryError
        self.frames.bytes = <uint8_t *>memory
        self.frames.capacity = capacity
        self.frames.file = file

    def __dealloc__(self):
        free(self.frames.bytes)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.frames.bytes, <Py_ssize_t>self.frames.used, 1, flags)

    def __len__(self):
        return self.frames.used

    def reset(self, uint64_t written):
        """Empty the buffer. Its first frame will be at file offset `written`."""
        self.frames.used = 0
        self.frames.written = written

    def follow(self, FrameBuffer before):
        """Empty the buffer, and continue where `before` ends.

        `before` keeps only complete blocks. Its remaining bytes move to this buffer.
        """
        cdef uint64_t rest = before.frames.used % BLOCK_BYTES
        before.frames.used -= rest
        memcpy(self.frames.bytes, before.frames.bytes + before.frames.used, rest)
        self.frames.written = before.frames.written + before.frames.used
        self.frames.used = rest

    @property
    def end(self):
        """The file offset after the last frame."""
        return self.frames.written + self.frames.used

    def add(self, uint32_t kind, payload, uint64_t subject=0, uint64_t first=0, uint64_t second=0):
        """Append a frame. Return False if it does not fit."""
        cdef Py_buffer buffer
        cdef dsm_frame head
        cdef uint8_t *target
        PyObject_GetBuffer(payload, &buffer, PyBUF_SIMPLE)
        try:
            target = dsm_frame_payload(&self.frames, <uint64_t>buffer.len)
            if target == NULL:
                return False
            head.kind = kind
            head.bytes = <uint32_t>buffer.len
            head.subject = subject
            head.detail[0] = first
            head.detail[1] = second
            with nogil:
                memcpy(target, buffer.buf, <size_t>buffer.len)
                dsm_frame_seal(&self.frames, &head)
        finally:
            PyBuffer_Release(&buffer)
        return True


def frame_head(data, uint64_t offset, uint64_t file):
    """Parse a 64-byte frame header.

    Returns:
        (kind, payload bytes, subject, first, second, file), or None if the header is invalid.
    """
    cdef Py_buffer buffer
    cdef dsm_frame head
    cdef dsm_status status = DSM_CORRUPT
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    if buffer.len >= <Py_ssize_t>sizeof(dsm_frame):
        status = dsm_frame_head(buffer.buf, offset, file, &head)
    PyBuffer_Release(&buffer)
    if status != DSM_OK:
        return None
    return head.kind, head.bytes, head.subject, head.detail[0], head.detail[1], head.file


def frame_is_valid(data):
    """Return whether a frame, with its header and padded payload, matches its checksums."""
    cdef Py_buffer buffer
    cdef dsm_frame head
    cdef bint good = False
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    if buffer.len >= <Py_ssize_t>sizeof(dsm_frame):
        memcpy(&head, buffer.buf, sizeof(head))
        if (head.bytes <= DSM_FRAME_BYTES_MAX
                and <uint64_t>buffer.len == dsm_frame_bytes_padded(head.bytes)):
            # This takes microseconds. Releasing the GIL would cost more beside a busy thread.
            good = dsm_frame_valid(buffer.buf, &head)
    PyBuffer_Release(&buffer)
    return good


def sorted_marks(parts):
    """Merge the payloads of LIVE frames into one sorted table."""
    joined = bytearray().join(parts)
    cdef unsigned char[::1] view
    if len(joined) % sizeof(dsm_mark):
        return None
    if joined:
        view = joined
        dsm_marks_sort(<dsm_mark *>&view[0], len(joined) // sizeof(dsm_mark))
    return joined


def record_at(const unsigned char[::1] payload, uint64_t at, bint complete):
    """Parse the record at offset `at` of a payload.

    `complete` is False for a VALUE frame, whose value may continue in later frames.

    Returns:
        (next offset, version, region, kind, codec, key, value offset, value bytes), or None at the
        end of the payload.

    Raises:
        CorruptError: If the record is truncated.
    """
    cdef dsm_record record
    cdef const uint8_t *key = NULL
    cdef const uint8_t *value = NULL
    cdef uint64_t size = payload.shape[0]
    if at >= size:
        return None
    if not dsm_record_next(&payload[0], size, complete, &at, &record, &key, &value):
        raise CorruptError(f"a record is truncated in a payload of {size} bytes")
    return (at, record.version, record.region, record.key_kind, record.codec,
            (<const char *>key)[:record.key_bytes], value - &payload[0], record.value_bytes)
