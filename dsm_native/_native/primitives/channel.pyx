# Puts and gets the messages of a broadcast channel (csrc/channel/channel.h).
# dsm_native._store.sync.channels adds the rest.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.free_threading cimport make_immortal, replace_word
from dsm_native._native.values.codec cimport (
    CODEC_PICKLE, Encoded, decode_object, decode_plain, encode_object, encode_plain,
)
from dsm_native._native.core cimport (
    DSM_NOT_FOUND, DSM_OK, DSM_RETRY, DSM_STORE_FULL, cbool, dsm_call, dsm_call_make, dsm_key,
    dsm_os_monotonic_ns, dsm_part, dsm_read, dsm_read_begin, dsm_space, dsm_status, dsm_value,
    uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.values.record_codec cimport (
    RECORD_BYTES_MAX, decode_record, encode_record, is_record,
)
from dsm_native._native.regions.reader cimport encode_own_key
from dsm_native._native.regions.region cimport RegionCore, fill_parts
from dsm_native._native.primitives.sync cimport (
    Attempt, SyncCore, core_ready, dsm_sync, dsm_sync_kind, seconds_of,
)
from dsm_native._native.waiting cimport Call, TimedCall
from libc.stdint cimport UINT32_MAX, UINT64_MAX

from dsm_native._native.primitives.sync_limit import read_limit
from dsm_native.exceptions import (
    DSMError, MessagesLostError, NoReplicasAvailableError, QueueEmptyError,
)

include "backlog.pxi"


cdef extern from "channel/channel.h" nogil:
    enum:
        DSM_SYNC_CHANNEL
        DSM_SYNC_CHANNEL_HISTORY_DEFAULT
        DSM_SYNC_CHANNEL_REGION
        DSM_SYNC_CHANNEL_REPLICAS
        DSM_PACK_BYTES_MAX
        DSM_CHANNEL_SWEEP_MS
        DSM_CHANNEL_SWEEP_RECORDS
    const uint64_t DSM_SYNC_CHANNEL_UNMANAGED, DSM_PACK_FLAG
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
    dsm_status dsm_channel_trim(dsm_call *call, const dsm_sync *sync, uint64_t number,
                                uint64_t bytes) noexcept
    dsm_status dsm_channel_remove(dsm_call *call, const dsm_sync *sync, uint64_t number) noexcept
    dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms) noexcept
    void dsm_channel_ttl_set(const dsm_space *space, const dsm_sync *sync, uint64_t ttl_ms) noexcept
    cbool dsm_channels_sweep(dsm_space *space, uint32_t *cursor, uint32_t records,
                             uint32_t batches) noexcept
    dsm_status dsm_channel_bound(dsm_call *call, const dsm_sync *sync, uint64_t *bytes) noexcept
    void dsm_channel_bound_set(const dsm_space *space, const dsm_sync *sync,
                               uint64_t bytes) noexcept
    uint64_t dsm_pack_of(uint64_t number) noexcept
    uint64_t dsm_tail_copy(const dsm_space *space, const dsm_sync *sync, uint64_t pack,
                           uint8_t *out) noexcept
    uint8_t dsm_pack_find(const uint8_t *pack, uint64_t length, uint64_t number,
                          dsm_part *out) noexcept

cdef extern from "os/os.h" nogil:
    void dsm_os_pause(uint32_t microseconds) noexcept

cdef extern from "channel/quota.h" nogil:
    ctypedef struct dsm_channel_quota:
        pass
    cbool dsm_channel_quota_spend(const dsm_space *space, const dsm_sync *sync,
                                  dsm_channel_quota *quota, uint64_t length) noexcept
    void dsm_channel_quota_enforce(dsm_space *space, dsm_channel_quota *quota) noexcept
    cbool dsm_channel_make_space(dsm_space *space, const dsm_sync *sync, uint64_t length,
                                 unsigned attempt) noexcept


HISTORY = DSM_SYNC_CHANNEL_HISTORY_DEFAULT
UNMANAGED = DSM_SYNC_CHANNEL_UNMANAGED
SWEEP_S = DSM_CHANNEL_SWEEP_MS / 1000.0

cdef enum:
    RECORDS_PER_OPEN = 8  # so that unused channels are freed faster than new ones are created
    BATCHES_PER_SWEEP = 16
    PAUSE_US = 200  # of a reader that has caught up with a burst
    DOUBLINGS_MAX = 2  # of the pause, while the burst lasts
    BURST_INTERVAL_NS = 5000  # the most between two messages of a burst, on average
    PAUSE_HISTORY_MIN = 16384  # far more than arrives in a pause
    PAUSE_BYTES_MIN = 1 << 24
    SKIPS_MAX = 4096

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


@cython.final
@cython.internal
cdef class Quota:
    """One attachment's hints about the bound that channels share."""

    cdef dsm_channel_quota raw


@cython.final
@cython.internal
cdef class Pack:
    """A private copy of a pack. It is empty if there was none."""

    cdef bytes data
    cdef dsm_channel_key key
    cdef uint64_t last  # later messages were not committed when it was copied


cdef class ChannelCore(SyncCore):
    """The native part of `dsm_native.Channel`."""

    cdef RegionCore messages
    cdef Quota quota
    cdef Pack pack  # the latest that this reader has used
    cdef uint64_t read  # the number of the last message that was read or missed
    cdef uint64_t idle_at, idle_ns  # the position and the time of the latest wait
    cdef uint32_t doublings
    cdef uint32_t skips, penalty  # waits without a pause: those left, and those after the last miss
    cdef public uint64_t _offset  # `put` and `position` add it to the stored numbers

    def __init__(self, RegionCore messages, str name, uint64_t history, uint64_t ttl_ms,
                 uint64_t max_bytes):
        global sweep_cursor
        self.messages = messages
        self.quota = messages.handle.kept.setdefault("channel quota", Quota())
        self.open(messages.handle, <dsm_sync_kind>DSM_SYNC_CHANNEL, name,
                  (history, ttl_ms, messages.index, messages.replication_factor, max_bytes), 0)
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
        cdef dsm_status status = DSM_RETRY
        cdef dsm_call call
        core_ready(self)
        if not is_long_work(value.length):
            call = dsm_call_make(self.handle.space, 0)
            status = dsm_channel_put(&call, &self.sync, value, &number)
        if status != DSM_OK:
            return self.put_slowly(value)
        if dsm_channel_quota_spend(call.space, &self.sync, &self.quota.raw, value.length):
            self.enforce_quota()
        return number

    cdef int enforce_quota(self) except -1:
        cdef Call call = Call(self.handle, 0)
        with nogil:
            dsm_channel_quota_enforce(call.raw.space, &self.quota.raw)
        return 0

    cdef uint64_t put_slowly(self, const dsm_value *value) except 0:
        cdef TimedCall call = TimedCall(self.handle)
        cdef dsm_space *space = call.raw.space
        cdef dsm_channel_quota *quota = &self.quota.raw
        cdef dsm_status status
        cdef uint64_t number = 0
        cdef uint32_t cursor = 0, attempt = 0
        while True:
            with nogil:
                status = dsm_channel_put(&call.raw, &self.sync, value, &number)
                if status == DSM_STORE_FULL:  # expired channels may hold the memory
                    dsm_channels_sweep(space, &cursor, UINT32_MAX, UINT32_MAX)
                    status = dsm_channel_put(&call.raw, &self.sync, value, &number)
                while status == DSM_STORE_FULL and dsm_channel_make_space(
                        space, &self.sync, value.length, attempt):
                    attempt += 1
                    status = dsm_channel_put(&call.raw, &self.sync, value, &number)
                if status == DSM_OK and dsm_channel_quota_spend(space, &self.sync, quota,
                                                                value.length):
                    dsm_channel_quota_enforce(space, quota)
            if call.done(status, self.name):
                return number

    def _drop_through(self, uint64_t number, uint64_t max_bytes=UINT64_MAX):
        """Delete the messages up to that number, and then all but the newest beyond `max_bytes`."""
        cdef dsm_status status = DSM_RETRY
        cdef TimedCall call
        while status != DSM_OK:
            if status == DSM_RETRY:  # each batch has its own timeout
                call = TimedCall(self.handle)
            with nogil:
                status = dsm_channel_trim(&call.raw, &self.sync, number, max_bytes)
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

    cdef RegionCore region(self):
        # The channel may have been created with other replicas than this process asked for.
        cdef RegionCore messages
        with cython.critical_section(self):
            messages = self.messages
        if messages.index != self.sync.settings[<int>DSM_SYNC_CHANNEL_REGION]:
            messages = self._open_region()
            with cython.critical_section(self):
                self.messages = messages
        return messages

    cpdef object _peek(self, uint64_t number, object default):
        """Return the object of that number, or `default`. It finds no message in a pack."""
        return self.region().look_up(ChannelCore._key(self, number), default)

    cdef object read_object(self, uint64_t number, object default):
        # An object that was lost with its last replica counts as dropped.
        try:
            return ChannelCore._peek(self, number, default)
        except NoReplicasAvailableError:
            return default

    cdef Pack copy_pack(self, uint64_t number, uint64_t last):
        cdef uint8_t tail[DSM_PACK_BYTES_MAX]
        cdef Pack pack = Pack.__new__(Pack)
        pack.key, pack.last = dsm_channel_key(self.sync.index, number), last
        core_ready(self)
        cdef uint64_t length = dsm_tail_copy(self.handle.space, &self.sync, number, tail)
        pack.data = tail[:length] if length else self.read_object(DSM_PACK_FLAG | number, b"")
        return pack

    cdef object read_message(self, uint64_t number, uint64_t last):
        # Returns ABSENT if the message is gone. `last` was committed before this call.
        cdef dsm_part part
        cdef Pack pack
        with cython.critical_section(self):
            pack = self.pack
        if (pack is None or number > pack.last or pack.key.number != dsm_pack_of(number)
                or pack.key.record != self.sync.index):
            pack = self.copy_pack(dsm_pack_of(number), last)
            with cython.critical_section(self):
                self.pack = pack
        cdef uint8_t codec = dsm_pack_find(<const uint8_t *>PyBytes_AS_STRING(pack.data),
                                           len(pack.data), number, &part)
        if codec == 0:
            core_ready(self)
            return self.read_object(number, ABSENT)
        cdef const unsigned char *text = <const unsigned char *>part.bytes
        if codec == CODEC_PICKLE and is_record(text, part.length):
            return decode_record(text, part.length)
        message = decode_plain(codec, text, part.length)
        if message is NotImplemented:
            return decode_object(codec, bytearray(text[:part.length]))
        return message

    def _size(self, uint64_t number):
        """Return the stored bytes of a message without reading it, or 0 if it is gone."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        core_ready(self)
        key = ChannelCore._key(self, number)
        _keep = encode_own_key(self.region(), key, scratch, &encoded)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        return found.header.value_bytes if dsm_read_begin(&call, &encoded, &found) == DSM_OK else 0

    cpdef object _next(self, object default, bint newest=False):
        """Return the next or the newest unread message, or `default` if there is none."""
        cdef dsm_channel_span span
        cdef uint64_t read, number, last_lost
        # Threads may share the reader. A message belongs to the one that moves the position.
        while True:
            read = self.read
            span = self.span()
            if read > span.last:  # the position belongs to an earlier channel of this name
                replace_word(&self.read, read, 0)
                continue
            if read == span.last:
                return default
            number = span.last if newest else read + 1
            try:
                message = ABSENT if number < span.oldest else self.read_message(number, span.last)
            except (Exception, SystemExit) as error:
                if replace_word(&self.read, read, read if isinstance(error, DSMError) else number):
                    raise
                continue
            if message is not ABSENT:
                if replace_word(&self.read, read, number):
                    return message
            elif newest:
                replace_word(&self.read, read, number)
            else:
                last_lost = max(self.span().oldest - 1, number)
                if replace_word(&self.read, read, last_lost):
                    raise self.lost_error(last_lost - read)

    cdef object lost_error(self, uint64_t lost):
        cdef uint64_t bound = self._bound
        limit = ("" if bound == DSM_SYNC_CHANNEL_UNMANAGED else f" within {bound:,} bytes" if bound
                 else " within the bytes that channels without max_bytes share")
        return MessagesLostError(
            f"channel {self.name!r} retains {self.history} messages{limit}, and this reader has "
            f"missed {lost}; the next call continues with the oldest retained message", lost)

    def get(self, bint block=True, timeout=None, *, bint newest=False):
        """Return the next message. A message that cannot be unpickled raises once and is skipped.

        Args:
            block: Whether to wait for a message.
            timeout: Seconds to wait. None waits without a limit.
            newest: Whether to skip to the newest unread message. This never raises
                `MessagesLostError`.

        Raises:
            QueueEmptyError: If no message arrived in time. This is a `queue.Empty`.
            MessagesLostError: If the channel has dropped the next message. `lost` is the number of
                missed messages, and the next call returns the oldest retained one.
        """
        cdef Attempt what
        cdef double limit = seconds_of(timeout), left
        if block:
            give_way()
        message = ChannelCore._next(self, ABSENT, newest)
        if message is not ABSENT:
            return message
        cdef uint64_t start = dsm_os_monotonic_ns()
        what.action = 0
        if block and (limit < 0 or limit > 10e-6 * PAUSE_US) and self.pause_in_burst(start):
            message = ChannelCore._next(self, ABSENT, newest)
        while message is ABSENT:
            left = limit if limit < 0 else max(0.0, limit - (dsm_os_monotonic_ns() - start) * 1e-9)
            if not block or left == 0 or not self.retry_until(&what, 0, left):
                raise self._empty_error()
            message = ChannelCore._next(self, ABSENT, newest)
        return message

    cdef bint pause_in_burst(self, uint64_t now) except -1:
        # A reader that keeps pace with a burst would make the writer wake it for every few
        # messages. It lets them collect instead. A writer that waits for this reader's answer sends
        # no more meanwhile, so each such miss doubles the number of waits until the next pause.
        cdef uint64_t read = self.read, count = read - self.idle_at, elapsed = now - self.idle_ns
        self.idle_at, self.idle_ns = read, now
        if elapsed > count * BURST_INTERVAL_NS or "gevent" in imported_modules:
            return False
        if self.skips:
            self.skips -= 1
            return False
        cdef uint32_t pause_us = PAUSE_US << self.doublings
        if self.history >= PAUSE_HISTORY_MIN and not 0 < self._bound < PAUSE_BYTES_MIN:
            with nogil:
                dsm_os_pause(pause_us)
        if (self.span().last - read) * BURST_INTERVAL_NS >= pause_us * 1000:
            self.penalty, self.doublings = 0, min(self.doublings + 1, <uint32_t>DOUBLINGS_MAX)
        elif self.doublings:  # the burst has ended
            self.doublings = 0
        else:
            self.skips = self.penalty = min(2 * self.penalty + 1, <uint32_t>SKIPS_MAX)
        return True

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
        """The most messages that the channel retains."""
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

    @property
    def replication_factor(self):
        """The number of replicas of each message."""
        return self.sync.settings[<int>DSM_SYNC_CHANNEL_REPLICAS]

    @property
    def _bound(self):
        """The bound in bytes, 0 for the one that channels share, or UNMANAGED."""
        cdef uint64_t bound = 0
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        check(dsm_channel_bound(&call, &self.sync, &bound), &call, self)
        return bound

    @_bound.setter
    def _bound(self, uint64_t bound):
        core_ready(self)
        dsm_channel_bound_set(self.handle.space, &self.sync, bound)
