# The host's replica of regions that are stored in etcd (dsm_native/_etcd/): its readers, and the
# single writer that follows etcd.
#
# Each value ends with its etcd revision. Shared words record the replica's progress. A read checks
# two of them, and waits only if this process has seen a later revision. The replica is briefly torn
# while a change of several keys is applied. All reads except eventual ones wait during that time.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.values.codec cimport (
    CODEC_ARRAY, Encoded, decode_object, encode_object, encode_plain, fill_key,
)
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_KEY_KINDS, dsm_key, dsm_key_hash, dsm_os_monotonic_ns, dsm_os_pause,
    dsm_part, dsm_space, dsm_value, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.regions.reader cimport RegionReader
from dsm_native._native.regions.region cimport OP_DELETE, OP_PUT, Change, RegionCore
from dsm_native._native.primitives.sync cimport DSM_SYNC_ATOMIC, SyncCore

from dsm_native._native.regions import pending_writes
from dsm_native.exceptions import KeyNotFoundError, ReplicaBehindError, ValueTypeError

cdef dict pending = pending_writes.pending

cdef extern from *:
    """
    #include "base/atomic.h"
    static inline uint64_t dsm__word(const void *heap, unsigned at) {
      return dsm_load_acquire_u64((const _Atomic(uint64_t) *)heap + at);
    }
    static inline void dsm__set_word(void *heap, unsigned at, uint64_t value) {
      dsm_store_seq_cst_u64((_Atomic(uint64_t) *)heap + at, value);
    }
    """
    uint64_t dsm__word(const void *heap, unsigned at) noexcept nogil
    void dsm__set_word(void *heap, unsigned at, uint64_t value) noexcept nogil

cdef extern from "replica/clock.h" nogil:
    uint64_t dsm_clock_now(const dsm_space *space) noexcept
    void dsm_clock_reach(const dsm_space *space, uint64_t stamp) noexcept

cdef enum:
    APPLIED = 0  # the replica has all changes up to this revision
    STARTED = 1    # the replica has no change above this revision
    TORN = 2     # 0, or the reason why the replica shows a partial change
    ENGINE = 3   # the number that identifies the etcd cluster
    WORDS = 4
    PAUSE_US = 100
    UINT64 = 3   # as sync/atomics.py numbers types
    HELP_NS = 20000000  # until the first call of `help`; AGAIN_NS separates later ones
    AGAIN_NS = 500000000

CONSISTENT, PARTIAL, LOADING = 0, 1, 2


def encoded_key(key):
    """Return the key as bytes that start with its kind. `reload.key_of` decodes it."""
    cdef unsigned char scratch[8]
    cdef dsm_key out
    _keep = fill_key(key, scratch, &out)
    return bytes([out.kind & DSM_KEY_KINDS]) + (<const char *>out.bytes)[:out.length]


def encoded_value(value, bint allow_pickle):
    """Return the value as bytes that start with its codec."""
    cdef Encoded plain
    _keep = encode_plain(value, &plain)
    if _keep is not NotImplemented:
        return bytes([plain.codec]) + (<const char *>plain.parts[0].bytes)[:plain.length]
    buffers, codec = encode_object(value, allow_pickle)
    return b"".join([bytes([codec]), *buffers])


cdef int check_codec(uint8_t codec, bint allow_pickle) except -1:
    if codec > CODEC_ARRAY and not allow_pickle:
        raise ValueTypeError(
            "cannot read the value: it is a pickle, which can run any code; if all writers "
            "of this region are trusted, open it with allow_pickle=True"
        )
    return 0


def check_pickle(uint8_t codec, bint allow_pickle):
    """Raise ValueTypeError if the codec needs unpickling and that is not allowed."""
    check_codec(codec, allow_pickle)


cdef class Watermark(SyncCore):
    """The progress of the host's replica, and the latest revision that this process has seen.

    `help` is called when a read finds the replica behind for some time, or when this process first
    uses it. It returns text to append to an error message.
    """

    cdef readonly uint64_t seen   # the latest revision that any call of this process has seen
    cdef readonly uint64_t wrote  # the latest revision that this process has written
    cdef uint32_t participant
    cdef uint64_t asked, asked_ns  # the latest call of `help`: for which revision, and when
    cdef public object help

    def __init__(self, Handle handle, str name):
        self.open(handle, DSM_SYNC_ATOMIC, name, (UINT64, 1, WORDS), 8 * WORDS)
        self.participant = handle.space.participant
        # From now on, the host's processes pass their sessions to each other (regions/sessions.py).
        dsm_clock_reach(handle.space, dsm_clock_now(handle.space))

    @cython.critical_section
    def observe(self, uint64_t revision, bint own=False):
        """Require later reads to include `revision`. `own` means that this process wrote it."""
        if revision > self.seen:
            self.seen = revision
        if own and revision > self.wrote:
            self.wrote = revision

    @cython.critical_section
    def forget(self, uint64_t revision):
        """Reset what this process has seen, because etcd was restored to an earlier revision."""
        self.seen = self.wrote = revision

    @property
    def engine(self):
        """The number of the etcd cluster that the replica follows, or 0 if it was never loaded."""
        handle_ready(self.handle)
        return dsm__word(self.sync.heap, ENGINE)

    @engine.setter
    def engine(self, uint64_t number):
        handle_ready(self.handle)
        dsm__set_word(self.sync.heap, ENGINE, number)

    @property
    def applied(self):
        """The revision up to which the replica has all changes, or 0 if it was never loaded."""
        handle_ready(self.handle)
        return dsm__word(self.sync.heap, APPLIED)

    @property
    def started(self):
        """The latest revision that any process on this host may have seen part of."""
        handle_ready(self.handle)
        return max(self.seen, dsm__word(self.sync.heap, STARTED))

    @property
    def torn(self):
        """CONSISTENT, PARTIAL (during a change of several keys) or LOADING."""
        handle_ready(self.handle)
        return dsm__word(self.sync.heap, TORN)

    def begin(self, uint64_t revision, uint64_t torn):
        """Record that the changes up to `revision` are about to be applied."""
        handle_ready(self.handle)
        dsm__set_word(self.sync.heap, TORN, torn)
        dsm__set_word(self.sync.heap, STARTED, revision)

    def finish(self, uint64_t revision):
        """Record that the changes up to `revision` have been applied."""
        handle_ready(self.handle)
        dsm__set_word(self.sync.heap, STARTED, revision)
        dsm__set_word(self.sync.heap, APPLIED, revision)
        dsm__set_word(self.sync.heap, TORN, CONSISTENT)

    cdef inline bint lags(self, bint eventual) noexcept:
        if self.participant != self.handle.space.participant:  # a forked child
            return True
        if eventual:
            return self.wrote > dsm__word(self.sync.heap, APPLIED)
        return (self.seen > dsm__word(self.sync.heap, APPLIED)
                or dsm__word(self.sync.heap, TORN) != 0)

    cdef int catch_up(self, bint eventual, str subject, double seconds) except -1:
        # Blocks until the replica has the revision that this process has seen.
        cdef uint64_t wanted = self.wrote if eventual else self.seen
        cdef uint64_t start = dsm_os_monotonic_ns(), now
        state = ""
        if self.participant != self.handle.space.participant:
            self.help(0)
            handle_ready(self.handle)
            self.participant = self.handle.space.participant
        while (wanted > dsm__word(self.sync.heap, APPLIED)
               or (not eventual and dsm__word(self.sync.heap, TORN))):
            now = dsm_os_monotonic_ns()
            if now - start >= seconds * 1e9:
                raise ReplicaBehindError(
                    f"cannot read region {subject!r}: this host's replica is at revision "
                    f"{dsm__word(self.sync.heap, APPLIED)} and did not catch up with revision "
                    f"{wanted} within {seconds:.3g} s. Nothing was read; use consistency='strong' "
                    f"to read from etcd{state}")
            if now - start >= HELP_NS and (
                    wanted != self.asked or now - self.asked_ns >= AGAIN_NS):
                self.asked, self.asked_ns = wanted, now
                state = self.help(wanted)
                wanted = min(wanted, self.wrote if eventual else self.seen)
            PyErr_CheckSignals()
            with nogil:
                dsm_os_pause(PAUSE_US)
            handle_ready(self.handle)
        return 0


cdef class MirrorReader(RegionReader):
    """Reads of the host's replica of a region. See `dsm_native.NearRegion`."""

    cdef Watermark mark
    cdef str subject
    cdef bint eventual

    def follow(self, Watermark mark, str subject, bint eventual):
        """Bind the reader to a watermark.

        `subject` is the region's public name. With `eventual`, reads wait only for this process's
        own changes.
        """
        self.mark = mark
        self.subject = subject
        self.eventual = eventual
        self.stamp_bytes = 8

    cdef inline int ready(self) except -1:
        if pending:
            pending_writes.complete_pending(self._identity)
        handle_ready(self.handle)
        if self.mark.lags(self.eventual):
            self.mark.catch_up(self.eventual, self.subject, self.handle.lock_timeout)
        return 0

    cdef int await_next_read(self) except -1:
        return self.ready()

    cdef object decode(self, uint8_t codec, object buffer):
        check_codec(codec, self.allow_pickle)
        return decode_object(codec, buffer)

    def catch_up(self, double seconds):
        """Wait until the host's replica has everything that this process has seen.

        Args:
            seconds: The longest wait. The cluster's `lock_timeout` also limits it.

        Raises:
            ReplicaBehindError: If the replica does not catch up in time.
        """
        handle_ready(self.handle)
        if self.mark.lags(self.eventual):
            seconds = min(seconds, self.handle.lock_timeout)
            self.mark.catch_up(self.eventual, self.subject, seconds)

    def _lags(self, bint eventual):
        """Return whether a read would wait, at the level "eventual" or at a stronger one."""
        handle_ready(self.handle)
        return self.mark.lags(eventual)

    def _has_applied(self, uint64_t revision):
        """Return whether the replica has the change with this revision."""
        return self.mark.applied >= revision

    def get(self, key, default=None, *, consistency=None):
        """Return a key's value from the host's replica.

        This blocks only while the replica is older than a revision that this process has seen.

        Args:
            key: The key to read.
            default: The result if the key is absent.
            consistency: "strong" reads from etcd instead.

        Returns:
            The value, or `default`.

        Raises:
            ReplicaBehindError: If the replica does not catch up within `lock_timeout`.
        """
        if consistency is not None:
            return self._at_level(consistency).get(key, default)
        self.ready()
        return self.look_up(key, default)

    def get_versioned(self, key, *, consistency=None):
        """Return a key's value and version from the host's replica.

        Args:
            key: The key to read.
            consistency: "strong" reads from etcd instead.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        if consistency is not None:
            return self._at_level(consistency).get_versioned(key)
        self.ready()
        return RegionReader.get_versioned(self, key)

    def __getitem__(self, key):
        self.ready()
        return RegionReader.__getitem__(self, key)

    def __contains__(self, key):
        self.ready()
        return RegionReader.__contains__(self, key)

    def __len__(self):
        self.ready()
        return RegionReader.__len__(self)

    def get_many(self, keys, default=None, *, consistency=None):
        """Return a list of the values of several keys from the host's replica.

        Args:
            keys: Any iterable of keys.
            default: The result for an absent key.
            consistency: "strong" reads from etcd instead.
        """
        if consistency is not None:
            return self._at_level(consistency).get_many(keys, default)
        self.ready()
        return RegionReader.get_many(self, keys, default)

    def view(self, key, *, consistency=None):
        """Return a read-only view of a value in the host's replica. See `Region.view`."""
        if consistency is not None:
            return self._at_level(consistency).view(key)
        self.ready()
        return RegionReader.view(self, key)

    def _prepare_listing(self):
        self.ready()


cdef class MirrorWriter(RegionCore):
    """Applies encoded changes to the host's replica. Only the thread that follows etcd uses it."""

    cdef int prepare(self, Change *change, dsm_key *key, int kind, bytes encoded) except -1:
        handle_ready(self.handle)
        key.kind = <uint8_t>PyBytes_AS_STRING(encoded)[0]
        key.bytes = PyBytes_AS_STRING(encoded) + 1
        key.length = <uint32_t>(PyBytes_GET_SIZE(encoded) - 1)
        key.region = self.index
        key.hash = dsm_key_hash(self.handle.space, key.bytes, key.length, key.kind, self.index)
        change.kind = kind
        change.prefetched = False
        change.key = key
        change.condition.replicas = self.replication_factor
        change.condition.if_version = DSM_ANY_VERSION
        return 0

    def put_encoded(self, bytes key, bytes value, uint64_t revision):
        """Store a key and a value that come from `encoded_key` and `encoded_value`."""
        cdef dsm_key laid
        cdef Change change
        cdef dsm_part parts[2]
        cdef dsm_value combined
        self.prepare(&change, &laid, OP_PUT, key)
        parts[0].bytes = PyBytes_AS_STRING(value) + 1
        parts[0].length = <uint64_t>(PyBytes_GET_SIZE(value) - 1)
        parts[1].bytes = &revision
        parts[1].length = 8
        combined.parts = parts
        combined.part_count = 2
        combined.codec = <uint8_t>PyBytes_AS_STRING(value)[0]
        combined.length = parts[0].length + 8
        change.value = &combined
        self.change(&change, key, None)

    def delete_encoded(self, bytes key):
        """Remove a key. An absent key is ignored."""
        cdef dsm_key laid
        cdef Change change
        self.prepare(&change, &laid, OP_DELETE, key)
        try:
            self.change(&change, key, None)
        except KeyNotFoundError:
            pass
