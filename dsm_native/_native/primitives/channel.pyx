# Puts and gets the messages of a broadcast channel (csrc/channel/channel.h).
# dsm_native._store.sync.channels adds the rest.
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.free_threading cimport make_immortal, replace_word
from dsm_native._native.values.codec cimport CODEC_PICKLE, Encoded, encode_object, encode_plain
from dsm_native._native.core cimport (
    DSM_NOT_FOUND, DSM_OK, DSM_RETRY, DSM_STORE_FULL, cbool, dsm_call, dsm_call_make, dsm_key,
    dsm_os_monotonic_ns, dsm_part, dsm_read, dsm_read_begin, dsm_space, dsm_status, dsm_value,
    uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.values.record_codec cimport RECORD_BYTES_MAX, encode_record
from dsm_native._native.regions.reader cimport encode_own_key
from dsm_native._native.regions.region cimport RegionCore, fill_parts
from dsm_native._native.primitives.sync cimport (
    Attempt, SyncCore, core_ready, dsm_sync, dsm_sync_kind, seconds_of,
)
from dsm_native._native.waiting cimport Call, TimedCall
from libc.stdint cimport UINT32_MAX

from dsm_native._native.primitives.sync_limit import read_limit
from dsm_native.exceptions import DSMError, MessagesLostError, QueueEmptyError

include "backlog.pxi"


cdef extern from "channel/channel.h" nogil:
    enum:
        DSM_SYNC_CHANNEL
        DSM_SYNC_CHANNEL_HISTORY_DEFAULT
        DSM_CHANNEL_SWEEP_MS
        DSM_CHANNEL_SWEEP_RECORDS
    ctypedef struct dsm_channel_key:
        uint64_t record
        uint64_t number
    ctypedef struct dsm_channel_span:
        uint64_t oldest
        uint64_t last
    dsm_status dsm_channel_put(dsm_call *call, const dsm_sync *sync, const dsm_value *value,
                               uint64_t *number) noexcept
    dsm_status dsm_channel_read_span(dsm_call *call, const dsm_sync *sync,
                                     dsm_channel_span *out) noexcept
    dsm_status dsm_channel_trim(dsm_call *call, const dsm_sync *sync, uint64_t number) noexcept
    dsm_status dsm_channel_remove(dsm_call *call, const dsm_sync *sync, uint64_t number) noexcept
    dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms) noexcept
    void dsm_channel_ttl_set(const dsm_space *space, const dsm_sync *sync, uint64_t ttl_ms) noexcept
    cbool dsm_channels_sweep(dsm_space *space, uint32_t *cursor, uint32_t records,
                             uint32_t batches) noexcept


HISTORY = DSM_SYNC_CHANNEL_HISTORY_DEFAULT
SWEEP_S = DSM_CHANNEL_SWEEP_MS / 1000.0

cdef enum:
    RECORDS_PER_OPEN = 8  # so that unused channels are freed faster than new ones are created
    BATCHES_PER_SWEEP = 16

cdef object ABSENT = object()
make_immortal(ABSENT)
cdef uint32_t sweep_cursor = <uint32_t>dsm_os_monotonic_ns()  # each process starts elsewhere


cdef inline int check(dsm_status status, dsm_call *call, SyncCore core) except -1:
    if status != DSM_OK:
        raise fault_error(status, &call.fault, core.name, 0)
    return 0


def sweep(Handle handle):
    """Free some expired channels. Return True if the caller should continue without a pause."""
    global sweep_cursor
    cdef Call call = Call(handle)
    cdef uint32_t cursor = sweep_cursor
    cdef bint unfinished
    with nogil:
        unfinished = dsm_channels_sweep(call.raw.space, &cursor, DSM_CHANNEL_SWEEP_RECORDS,
                                        BATCHES_PER_SWEEP)
    sweep_cursor = cursor
    return unfinished


cdef class ChannelCore(SyncCore):
    """The native part of `dsm_native.Channel`."""

    cdef RegionCore messages
    cdef uint64_t read  # the number of the last message that was read or missed
    cdef public uint64_t _offset  # `put` and `position` add it to the stored numbers

    def __init__(self, RegionCore messages, str name, uint64_t history, uint64_t ttl_ms):
        global sweep_cursor
        self.messages = messages
        self.open(messages.handle, <dsm_sync_kind>DSM_SYNC_CHANNEL, name,
                  (history, ttl_ms, messages.index, messages.replication_factor), 0)
        self.read = self.span().last
        cdef uint32_t cursor = sweep_cursor
        dsm_channels_sweep(self.handle.space, &cursor, RECORDS_PER_OPEN, 1)
        sweep_cursor = cursor

    cdef dsm_channel_span span(self) except *:
        cdef dsm_channel_span span
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        check(dsm_channel_read_span(&call, &self.sync, &span), &call, self)
        return span

    # ---- writing --------------------------------------------------------------------------------

    def put(self, message):
        """Send a message without waiting for any reader.

        Args:
            message: Any value that a region accepts. It is copied.

        Returns:
            The number of the message. In a new cluster, the first one has the number 1.

        Raises:
            StoreFullError: If there is no memory for the message.
            LockTimeoutError: If a process was stopped in the middle of a write.
        """
        cdef Encoded plain
        cdef dsm_value value
        cdef unsigned char record[RECORD_BYTES_MAX]
        core_ready(self)
        message = self.attach_session(message)
        keep = encode_plain(message, &plain)
        if keep is NotImplemented:
            plain.length = encode_record(message, record)
            if plain.length == 0:
                return self._offset + self.put_object(message)
            plain.codec = CODEC_PICKLE
            plain.parts[0] = dsm_part(&record[0], plain.length)
        value = dsm_value(&plain.parts[0], 1, plain.codec, plain.length)
        return self._offset + self.put_value(&value)

    cdef uint64_t put_object(self, object message) except 0:
        cdef dsm_value value
        cdef list buffers
        buffers, value.codec = encode_object(message, True)
        cdef dsm_part *parts = <dsm_part *>PyMem_Malloc(len(buffers) * sizeof(dsm_part))
        if parts == NULL:
            raise MemoryError()
        try:
            _windows = fill_parts(buffers, parts, &value.length)
            value.parts = parts
            value.part_count = <uint32_t>len(buffers)
            return self.put_value(&value)
        finally:
            PyMem_Free(parts)

    cdef uint64_t put_value(self, const dsm_value *value) except 0:
        cdef uint64_t number = 0
        cdef dsm_status status
        cdef dsm_call call
        core_ready(self)
        if not is_long_work(value.length):
            call = dsm_call_make(self.handle.space, 0)
            if dsm_channel_put(&call, &self.sync, value, &number) == DSM_OK:
                return number
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef uint32_t cursor = 0
        while True:
            with nogil:
                status = dsm_channel_put(&timed_call.raw, &self.sync, value, &number)
                if status == DSM_STORE_FULL:  # expired channels may hold the memory
                    dsm_channels_sweep(timed_call.raw.space, &cursor, UINT32_MAX, UINT32_MAX)
                    status = dsm_channel_put(&timed_call.raw, &self.sync, value, &number)
            if timed_call.done(status, self.name):
                return number

    def _drop_through(self, uint64_t number):
        """Delete the messages up to that number."""
        cdef dsm_status status = DSM_RETRY
        cdef TimedCall call
        while status != DSM_OK:
            if status == DSM_RETRY:  # each batch has its own timeout
                call = TimedCall(self.handle)
            with nogil:
                status = dsm_channel_trim(&call.raw, &self.sync, number)
            if status != DSM_RETRY:
                call.done(status, self.name)

    def _remove(self, uint64_t number):
        """Delete the oldest message if it has that number. Of several callers, one gets True."""
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = dsm_channel_remove(&call, &self.sync, number)
        if status == DSM_OK or status == DSM_NOT_FOUND:
            return status == DSM_OK
        cdef TimedCall timed_call = TimedCall(self.handle)
        while True:
            with nogil:
                status = dsm_channel_remove(&timed_call.raw, &self.sync, number)
            if status == DSM_NOT_FOUND or timed_call.done(status, self.name):
                return status == DSM_OK

    # ---- reading --------------------------------------------------------------------------------

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef dsm_channel_span span
        cdef dsm_status status = dsm_channel_read_span(call, &self.sync, &span)
        return DSM_RETRY if status == DSM_OK and span.last == self.read else status

    cpdef bytes _key(self, uint64_t number):
        """Return the key of a message in the region of all channels."""
        cdef dsm_channel_key key = dsm_channel_key(self.sync.index, number)
        return PyBytes_FromStringAndSize(<char *>&key, sizeof(key))

    cpdef object _peek(self, uint64_t number, object default):
        """Return the committed message of that number, or `default` if it was deleted."""
        return self.messages.look_up(ChannelCore._key(self, number), default)

    def _size(self, uint64_t number):
        """Return the stored bytes of a message without reading it, or 0 if it is gone."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        core_ready(self)
        key = ChannelCore._key(self, number)
        _keep = encode_own_key(self.messages, key, scratch, &encoded)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        return found.header.value_bytes if dsm_read_begin(&call, &encoded, &found) == DSM_OK else 0

    cpdef object _next(self, object default):
        """Return the next message, or `default` if there is none."""
        cdef dsm_channel_span span
        cdef uint64_t read, last_lost
        # Threads may share the reader. A message belongs to the one that moves the position.
        while True:
            read = self.read
            span = self.span()
            if read > span.last:  # the position belongs to an earlier channel of this name
                replace_word(&self.read, read, 0)
                continue
            if read == span.last:
                return default
            try:
                message = ABSENT if read + 1 < span.oldest else self._peek(read + 1, ABSENT)
            except (Exception, SystemExit) as error:
                if replace_word(&self.read, read, read + (not isinstance(error, DSMError))):
                    raise
                continue
            if message is not ABSENT:
                if replace_word(&self.read, read, read + 1):
                    return message
                continue
            last_lost = max(self.span().oldest - 1, read + 1)
            if replace_word(&self.read, read, last_lost):
                raise self.lost_error(last_lost - read)

    cdef object lost_error(self, uint64_t lost):
        return MessagesLostError(
            f"channel {self.name!r} retains {self.history} messages, and this reader has "
            f"missed {lost}; the next call continues with the oldest retained message", lost)

    def get(self, bint block=True, timeout=None):
        """Return the next message. A message that cannot be unpickled raises once and is skipped.

        Args:
            block: Whether to wait for a message.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no message arrived in time. This is a `queue.Empty`.
            MessagesLostError: If the reader fell behind by more than the history. `lost` is the
                number of missed messages, and the next call returns the oldest retained one.
        """
        cdef Attempt what
        cdef double limit = seconds_of(timeout), left
        if block:
            give_way()
        message = self._next(ABSENT)
        if message is not ABSENT:
            return message
        cdef uint64_t start = dsm_os_monotonic_ns()
        what.action = 0
        while message is ABSENT:
            left = limit if limit < 0 else max(0.0, limit - (dsm_os_monotonic_ns() - start) * 1e-9)
            if not block or left == 0 or not self.retry_until(&what, 0, left):
                raise self._empty_error()
            message = self._next(ABSENT)
        return message

    def _has_unread(self):
        """Return whether `_next` would return a message or report lost ones."""
        return self.span().last != self.read

    def _empty_error(self):
        return QueueEmptyError(f"channel {self.name!r} has no message after number {self.position}")

    def _seek(self, uint64_t position):
        self.read = position

    # ---- inspecting -----------------------------------------------------------------------------

    @property
    def position(self):
        """The number of the last message that this reader has read or missed."""
        return self._offset + self.read

    @property
    def history(self):
        """The number of messages that the channel retains."""
        return read_limit(self)

    def _span(self):
        """Return the numbers of the oldest retained message and of the newest one."""
        cdef dsm_channel_span span = self.span()
        return span.oldest, span.last

    @property
    def _ttl_ms(self):
        cdef uint64_t ttl_ms = 0
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        check(dsm_channel_ttl(&call, &self.sync, &ttl_ms), &call, self)
        return ttl_ms

    @_ttl_ms.setter
    def _ttl_ms(self, uint64_t ttl_ms):
        core_ready(self)
        dsm_channel_ttl_set(self.handle.space, &self.sync, ttl_ms)
