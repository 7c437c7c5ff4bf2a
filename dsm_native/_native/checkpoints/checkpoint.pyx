# The snapshot point of a checkpoint, and the scan that fills buffers with frames.
#
# All work per object runs in C without the GIL. Python handles only complete buffers.
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.pythread cimport PyThread_get_thread_ident
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_RETRY, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_unref,
    dsm_cluster_forked, dsm_cluster_ref, dsm_space, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.checkpoints.frames cimport FrameBuffer, dsm_frames
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call, TimedCall
from libc.stdlib cimport calloc, free
from libcpp cimport bool as cbool
from posix.unistd cimport getpid, pread

from dsm_native._native import steady_time as time
from dsm_native.exceptions import LockTimeoutError, StoreFullError, UsageError

include "image.pxi"


cdef extern from "mem/cache_directory.h" nogil:
    bint dsm_region_yields(const dsm_space *space, uint32_t region) noexcept

cdef extern from "checkpoint/snapshot_point.h" nogil:
    dsm_status dsm_snapshot_begin(dsm_call *call, uint64_t *number) noexcept
    dsm_status dsm_snapshot_open(dsm_call *call, uint64_t number, uint64_t arrays_sum) noexcept
    dsm_status dsm_snapshot_open_with(dsm_call *call, uint64_t number, uint64_t arrays_sum,
                                      dsm_sync_image *image, uint32_t pause_ms) noexcept
    dsm_status dsm_snapshot_restart(dsm_call *call, uint64_t *number) noexcept
    void dsm_snapshot_include_everything(const dsm_space *space) noexcept
    void dsm_preimage_reserve(dsm_call *call) noexcept
    void dsm_snapshot_end(dsm_call *call, cbool clean) noexcept
    cbool dsm_snapshot_invalid(const dsm_space *space, uint64_t number) noexcept


cdef extern from "array/array_directory.h" nogil:
    uint64_t dsm_array_directory_sum(const dsm_space *space) noexcept


cdef extern from "checkpoint/unchanged.h" nogil:
    cbool dsm_stripe_unchanged(dsm_call *call, uint32_t stripe, uint64_t gen,
                               uint64_t count) noexcept


cdef extern from "checkpoint/scan.h" nogil:
    ctypedef struct dsm_history:
        pass
    void dsm_history_free(dsm_history *history) noexcept
    ctypedef struct dsm_file_extent:
        pass
    ctypedef struct dsm_base_file:
        const dsm_file_extent *index
        uint64_t index_count
        uint64_t file
        int descriptor
    ctypedef struct dsm_base:
        const dsm_base_file *files
        uint32_t count
        cbool (*read)(int descriptor, void *data, uint64_t size, uint64_t offset) noexcept nogil
    ctypedef struct dsm_checkpoint_scan:
        dsm_base base
        dsm_file_extent *index
        uint64_t index_count
        dsm_history *histories
        uint64_t *counts
        uint32_t stripe
        uint64_t objects
        uint64_t value_bytes
        uint64_t stripes
    void dsm_checkpoint_scan_init(const dsm_space *space, dsm_checkpoint_scan *scan,
                                  uint64_t number,
                                  const uint64_t *gens_before, uint64_t *gens) noexcept
    dsm_status dsm_checkpoint_scan_fill(dsm_call *call, dsm_checkpoint_scan *scan,
                                        dsm_frames *frames,
                                        cbool *done) noexcept
    void dsm_checkpoint_scan_drop(dsm_space *space, dsm_checkpoint_scan *scan) noexcept


BUSY_PAUSE_S = 0.005
cdef set holders = set()  # the threads of this process that have a `Cut`, with their clusters

cdef enum:
    PAUSE_MS = 20  # the first limit for the pause of counters and queues; each retry doubles it
    PAUSE_MS_MAX = 2000


def is_evictable(Handle handle, uint32_t region):
    """Return whether the region holds a cache whose entries are evicted when the store is full."""
    handle_ready(handle)
    return dsm_region_yields(handle.space, region)


cdef class History:
    """The objects that this process has saved, by stripe (csrc/checkpoint/history.h)."""

    cdef dsm_history *stripes
    cdef uint32_t count

    def __cinit__(self, uint32_t stripes):
        self.stripes = <dsm_history *>calloc(stripes, sizeof(dsm_history))
        if self.stripes == NULL:
            raise MemoryError
        self.count = stripes

    def __dealloc__(self):
        for stripe in range(self.count):
            dsm_history_free(&self.stripes[stripe])
        free(self.stripes)


cdef cbool read_at(int descriptor, void *data, uint64_t size, uint64_t offset) noexcept nogil:
    return <uint64_t>pread(descriptor, data, size, offset) == size


cdef class Extents:
    """The indexes of the files on which a new file is based, and its own (base_marks.h).

    Args:
        base: The descriptor, the identity and the index of each file, newest first.
    """

    cdef tuple base
    cdef dsm_base_file *files
    cdef dsm_file_extent *index
    cdef uint32_t stripes

    def __cinit__(self, uint32_t stripes, base):
        cdef bytes index
        cdef dsm_base_file *file
        self.base, self.stripes = tuple(base), stripes
        self.files = <dsm_base_file *>calloc(len(self.base) + 1, sizeof(dsm_base_file))
        self.index = <dsm_file_extent *>calloc(stripes, sizeof(dsm_file_extent))
        if self.files == NULL or self.index == NULL:
            raise MemoryError
        for position, (descriptor, identity, index) in enumerate(self.base):
            file = &self.files[position]
            file.descriptor, file.file = descriptor, identity
            file.index_count = len(index) // sizeof(dsm_file_extent)
            file.index = <const dsm_file_extent *>PyBytes_AS_STRING(index)

    def __dealloc__(self):
        free(self.files)
        free(self.index)


cdef class Cut:
    """A checkpoint in progress. Call `begin`, `open`, `fill` until it is done, and `end`."""

    cdef Handle handle
    cdef dsm_cluster *cluster
    cdef dsm_checkpoint_scan *scan
    cdef uint64_t *gens
    cdef object before
    cdef Image image
    cdef History history
    cdef Extents extents
    cdef uint64_t[::1] counts
    cdef readonly uint64_t number
    cdef bint taken, done
    cdef str subject  # for messages
    cdef object holder  # its entry in `holders`

    def __cinit__(self, Handle handle):
        handle_ready(handle)
        self.handle, self.subject = handle, "checkpoint"
        self.cluster = handle.cluster
        dsm_cluster_ref(self.cluster)
        self.scan = <dsm_checkpoint_scan *>calloc(1, sizeof(dsm_checkpoint_scan))
        self.gens = <uint64_t *>calloc(handle.space.stripe_count, sizeof(uint64_t))
        if self.scan == NULL or self.gens == NULL:
            raise MemoryError

    def __dealloc__(self):
        if self.cluster != NULL:
            self.end_scan()
            dsm_cluster_unref(self.cluster)
        free(self.scan)
        free(self.gens)

    cdef object identify_thread(self):
        return self.cluster.space.config.cluster_id, getpid(), PyThread_get_thread_ident()

    cdef int note_taken(self) except -1:
        self.taken = True
        self.holder = self.identify_thread()
        holders.add(self.holder)
        return 0

    def begin(self, timeout=None):
        """Claim the right to take a checkpoint. Waits while another one is in progress."""
        cdef TimedCall timed_call = TimedCall(self.handle, timeout)
        cdef dsm_call *call = &timed_call.raw
        cdef dsm_status status
        while True:
            call.wait_ms = timed_call.slice_ms()
            with nogil:
                status = dsm_snapshot_begin(call, &self.number)
            try:
                if timed_call.done(status, self.subject):
                    self.note_taken()
                    return
            except LockTimeoutError:
                if call.fault.stripe >= 0:
                    raise
                raise LockTimeoutError(
                    f"cannot start a checkpoint of cluster {self.handle.name!r}: pid "
                    f"{call.fault.process.pid} is taking a checkpoint or a snapshot and did not "
                    f"finish within {timed_call.limit:.3g} s; retry later or with a "
                    "longer timeout") from None
            time.sleep(BUSY_PAUSE_S)

    def restart(self):
        """Discard the snapshot point, so that `open` can be called again."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_snapshot_restart(&timed_call.raw, &self.number)
            if timed_call.done(status, self.subject):
                return

    def include_everything(self, Image image not None, History history not None,
                           uint64_t[::1] counts not None, Extents extents=None):
        """Make `open` capture the image, and `fill` update the history and the object counts."""
        assert history.count == counts.shape[0] == self.cluster.space.stripe_count
        assert extents is None or extents.stripes == history.count
        self.image, self.history, self.counts, self.extents = image, history, counts, extents
        dsm_snapshot_include_everything(&self.cluster.space)

    def are_stripes_unchanged(self, const uint64_t[::1] gens, const uint64_t[::1] counts):
        """Compare the stripes with the state of a checkpoint that included everything."""
        cdef Call call = Call(self.handle)
        cdef uint32_t stripe = 0, count = self.cluster.space.stripe_count
        assert gens.shape[0] == counts.shape[0] == count
        call.raw.wait_ms = DSM_LOCK_SLICE_MS
        with nogil:
            dsm_snapshot_include_everything(&self.cluster.space)
            while stripe < count and dsm_stripe_unchanged(&call.raw, stripe, gens[stripe],
                                                          counts[stripe]):
                stripe += 1
        return stripe == count

    @property
    def arrays_sum(self):
        """Return a value for `open` that changes when any array is created, resized or deleted."""
        return dsm_array_directory_sum(&self.cluster.space)

    def open(self, uint64_t arrays_sum, before=None):
        """Set the snapshot point. Return False if the arrays have changed since `arrays_sum`.

        `before` holds the packed generations of the previous checkpoint, or is None.
        """
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef uint64_t *gens_before = NULL
        cdef uint32_t pause_ms = PAUSE_MS
        if before is not None:
            if len(before) != 8 * self.cluster.space.stripe_count:
                raise UsageError(
                    "cannot take an incremental checkpoint: the previous generations have "
                    f"{len(before)} bytes, which does not match the number of stripes")
            self.before = bytes(before)
            gens_before = <uint64_t *>PyBytes_AS_STRING(self.before)
        while True:
            with nogil:
                if self.image is None:
                    status = dsm_snapshot_open(&timed_call.raw, self.number, arrays_sum)
                else:
                    status = dsm_snapshot_open_with(&timed_call.raw, self.number, arrays_sum,
                                                    &self.image.raw,
                                                    pause_ms + self.image.estimate_ms())
            if status == DSM_RETRY:
                return False
            if timed_call.done(status, self.subject):
                break
            if self.image is not None:
                self.restart()
                self.image.capture()  # this waits for a busy lock without pausing any process
                pause_ms = min(2 * pause_ms, <uint32_t>PAUSE_MS_MAX)
        # Every region that was created before the snapshot point is visible now.
        dsm_checkpoint_scan_init(&self.cluster.space, self.scan, self.number, gens_before,
                                 self.gens)
        if self.history is not None:
            self.scan.histories, self.scan.counts = self.history.stripes, &self.counts[0]
        if self.extents is not None:
            self.scan.index, self.scan.base.files = self.extents.index, self.extents.files
            self.scan.base.count, self.scan.base.read = len(self.extents.base), read_at
        return True

    def fill(self, FrameBuffer buffer):
        """Add frames to the buffer. Return True when all stripes are done."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef cbool done = False
        while True:
            with nogil:
                dsm_preimage_reserve(&timed_call.raw)
                status = dsm_checkpoint_scan_fill(&timed_call.raw, self.scan, &buffer.frames, &done)
            if timed_call.done(status, self.subject):
                break
        self.check()
        self.done = done
        return done

    @property
    def identity(self):
        """Return the cluster's identifying number and its hash seed."""
        return self.cluster.space.config.cluster_id, self.cluster.space.config.hash_seed

    def check(self):
        """Raise StoreFullError if a value that a writer replaced could not be preserved."""
        if dsm_snapshot_invalid(&self.cluster.space, self.number):
            raise StoreFullError(
                f"{self.subject} of cluster {self.handle.name!r} failed: /dev/shm or the "
                "reserved segment has no space for the values that writers replaced meanwhile. The "
                "cluster is unchanged; add memory, or try again when fewer writes occur"
            )

    @property
    def generations(self):
        """Return the packed generations of all stripes at the snapshot point."""
        return (<char *>self.gens)[:8 * self.cluster.space.stripe_count]

    @property
    def index(self):
        """Return the packed extents of the stripes that were written."""
        if self.scan.index == NULL:
            return b""
        return (<char *>self.scan.index)[:self.scan.index_count * sizeof(dsm_file_extent)]

    @property
    def totals(self):
        """Return the numbers of objects, value bytes and stripes that were written."""
        return self.scan.objects, self.scan.value_bytes, self.scan.stripes

    def end(self):
        """End the checkpoint and free the preserved values. Calling this again does nothing."""
        self.end_scan()

    cdef void end_scan(self) noexcept:
        cdef dsm_call call
        if not self.taken:
            return
        self.taken = False
        holders.discard(self.holder)
        if dsm_cluster_forked(self.cluster):
            return  # the checkpoint continues in the parent process
        call = dsm_call_make(&self.cluster.space, DSM_LOCK_SLICE_MS)
        with nogil:
            dsm_checkpoint_scan_drop(&self.cluster.space, self.scan)
            dsm_snapshot_end(&call, self.done)


include "region_snapshot.pxi"
