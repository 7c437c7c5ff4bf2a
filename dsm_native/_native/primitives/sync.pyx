# The base class of named synchronization primitives, and their wait loop.
#
# An attempt is one call of the core, which blocks for at most one slice. The first attempt holds
# the GIL. A waiter then sleeps without it, in slices of at most 50 ms. After each slice it checks
# for signals, the timeout, a stopped cluster and dead holders. A greenlet waits in its hub instead
# (event_loops.py). dsm_native._store.sync.locks adds `with`, `await` and pickling.
cimport cython
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NOT_FOUND, DSM_OK, DSM_RETRY,
    DSM_STORE_FULL, DSM_TOO_MANY, dsm_call_make, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit,
    dsm_cluster_forked, dsm_os_monotonic_ns, dsm_os_process_state, dsm_space,
)
from dsm_native._native.faults cimport fault_error, fault_text, raise_for
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.stalls cimport allow_stalls, check_stall, is_still_stalled
from dsm_native._native.waiting cimport Call
from libc.math cimport INFINITY

import weakref

from dsm_native._native.cluster.fork_holds import ForkHolds
from dsm_native._native.cluster.handle import on_fork
from dsm_native._native.hooks import resolve
from dsm_native.exceptions import UsageError

include "../durations.pxi"
include "../write_check.pxi"
include "../greenlets.pxi"
include "../start_call.pxi"

cdef extern from "sync/sync_names.h" nogil:
    dsm_status dsm_sync_delete(dsm_call *call, const dsm_sync *sync) noexcept
    void dsm_sync_close(const dsm_space *space, uint32_t index) noexcept
    void dsm_sync_release_deleted(dsm_call *call, uint32_t index) noexcept
    dsm_status dsm_sync_reopen(dsm_call *call, const char *name, uint32_t name_bytes,
                               dsm_sync *sync) noexcept

cdef extern from "sync/sync_limit.h" nogil:
    dsm_status dsm_sync_limit(dsm_call *call, const dsm_sync *sync, uint64_t *limit) noexcept

cdef extern from "node/registry.h" nogil:
    dsm_status dsm_registry_retire_dead(dsm_call *call) noexcept

cdef extern from *:
    """
    #include "node/spawner.h"
    static inline bool dsm__has_stamps(const dsm_space *space) {
      return dsm_load_acquire_u64(&dsm_space_control(space)->clock) != 0;
    }
    static inline bool dsm__is_unsupervised(const dsm_space *space) {
      return dsm_load_relaxed_u32(&dsm_space_control(space)->detached) != DSM_OWNED &&
             dsm_spawner_due(space);
    }
    """
    bint dsm__is_unsupervised(const dsm_space *space) noexcept nogil
    bint dsm__has_stamps(const dsm_space *space) noexcept nogil


cdef double seconds_of(object timeout) except? -1:
    # Returns -1 for None. A negative timeout has already expired, as in the standard library.
    if timeout is None:
        return -1
    cdef double seconds = timeout_seconds(timeout)
    if seconds != seconds:
        raise UsageError("timeout must be a number of seconds, not nan")
    return seconds if seconds > 0 else 0


cdef double seconds_until(int64_t due_ns) noexcept:
    if due_ns == DSM_SYNC_NEVER:
        return INFINITY
    return max(0.0, (<double>due_ns - <double>dsm_os_monotonic_ns()) * 1e-9)


KINDS = ("", "lock", "semaphore", "barrier", "event", "condition", "queue", "counter", "atomic",
         "seat", "channel")
BINARY_SEMAPHORE = "binary semaphore"  # the kind in the handovers of a semaphore with one permit

cdef object publish_hook = None  # of dsm_native._store.regions.sessions, once it is imported
cdef object merge_hook = None
cdef object attach_hook = None


cdef inline bint has_stamps(Handle handle) noexcept:
    # Whether there can be a session to hand over. The operation itself reports a closed handle.
    return handle.cluster != NULL and dsm__has_stamps(handle.space)


cdef inline object handover_kind(const dsm_sync *sync):
    if sync.kind == DSM_SYNC_SEMAPHORE and sync.settings[0] == 1:
        return BINARY_SEMAPHORE
    return KINDS[sync.kind]


def on_handover(publish, merge, attach):
    """Register the session hooks.

    `publish` runs before this process unblocks others, `merge` runs after another process has
    unblocked it, and `attach` wraps a value that is sent to others.
    """
    global publish_hook, merge_hook, attach_hook
    publish_hook, merge_hook, attach_hook = publish, merge, attach


def publish_session_for(Handle handle, *by):
    """Publish the session before unblocking others through the object that `by` names."""
    handle_ready(handle)
    if publish_hook is not None and has_stamps(handle):
        publish_hook(handle, *by)


def merge_session_for(Handle handle, bint died, *by):
    """Merge the session that was published for the object that `by` names."""
    if has_stamps(handle):
        resolve("sessions")  # the caller may open its first replicated region under the lock
        # A repeated acquisition would not report a dead owner. A semaphore never reports one.
        may_stall = allow_stalls(False)
        allow_stalls(may_stall and by[0] == BINARY_SEMAPHORE)
        merge_hook(handle, died, *by)
        allow_stalls(may_stall)


cdef dict open_objects = {}  # weak references by id, for a forked child
cdef str holds_key = ForkHolds.KEY  # finalizers can run after the module's globals are gone


cdef object close_dropped(Handle handle):
    # Closes the records that neither this process nor its children need, and frees deleted ones.
    if handle.cluster == NULL or dsm_cluster_forked(handle.cluster):
        return
    holds = handle.kept.get(holds_key, ())
    close_unused(handle, holds, holds.pop_expired() if holds else ())


@cython.critical_section
cdef object close_unused(Handle handle, holds, expired):
    cdef dsm_call call
    handle.dropped.extend(expired)
    # A thread that is opening a record may just have received one of these.
    while handle.dropped and not handle.opening:
        index = handle.dropped.pop()
        if index in holds or index in handle.named or handle.cluster == NULL:
            continue
        if handle.opening:  # the check of the holds can run other threads
            handle.dropped.append(index)
            return
        dsm_sync_close(handle.space, index)
        call = dsm_call_make(handle.space, DSM_LOCK_SLICE_MS)
        dsm_sync_release_deleted(&call, index)


def _reopen_inherited(Handle handle):
    """Open the objects of a forked child under its own identity.

    The parent may have exited, and their records may have been reused. The GIL stays held, so that
    no thread uses an object before it is checked.
    """
    cdef SyncCore core
    cdef dsm_call call = dsm_call_make(handle.space, <uint32_t>(handle.lock_timeout * 1000))
    cdef dsm_status status
    cdef dict counts = {}
    error = None
    inherited = [reference() for reference in list(open_objects.values())]
    for core in inherited:
        if core is None or core.handle is not handle:
            continue
        encoded = core.name.encode()
        status = dsm_sync_reopen(&call, encoded, <uint32_t>len(encoded), &core.sync)
        if status == DSM_OK:
            counts[core.sync.index] = counts.get(core.sync.index, 0) + 1
            continue
        core.handle = Handle()  # a closed one, so that the object refuses every call
        core.handle.name = handle.name
        error = fault_error(status, &call.fault, core.name, handle.lock_timeout)
    handle.named = counts
    if error is not None:
        raise error


on_fork(_reopen_inherited, lambda handle: close_dropped(handle))


@cython.no_gc_clear  # `__dealloc__` needs the handle
cdef class SyncCore:
    """A named object of a cluster's control segment, as seen by one process."""

    cdef int open(self, Handle handle, dsm_sync_kind kind, str name, settings,
                  uint64_t heap_bytes) except -1:
        cdef Call call = Call(handle)
        cdef dsm_sync_request request
        cdef dsm_status status
        cdef int i
        encoded = name.encode()
        request.kind = kind
        request.name = encoded
        request.name_bytes = <uint32_t>len(encoded)
        for i in range(6):
            request.settings[i] = settings[i] if i < len(settings) else 0
        request.heap_bytes = heap_bytes
        if holds_key in handle.kept:
            close_dropped(handle)
        with cython.critical_section(handle):
            handle.opening += 1
            with nogil:
                status = dsm_sync_open(&call.raw, &request, &self.sync)
                if status == DSM_TOO_MANY or status == DSM_STORE_FULL:
                    # Processes that exited unnoticed may be the last to have deleted objects open.
                    dsm_registry_retire_dead(&call.raw)
                    status = dsm_sync_open(&call.raw, &request, &self.sync)
            handle.opening -= 1
            call.check(status, name)
            self.handle = handle
            self.name = name
            handle.named[self.sync.index] = handle.named.get(self.sync.index, 0) + 1
        open_objects[id(self)] = weakref.ref(self)
        close_dropped(handle)
        return 0

    def __dealloc__(self):
        # Not `__del__`, because other finalizers of a reference cycle may still use the object.
        cdef Handle handle = self.handle
        if handle is None:  # it was not opened
            return
        open_objects.pop(id(self), None)
        with cython.critical_section(handle):
            if handle.named is None:  # the handle is being collected too, and closes all records
                return
            left = handle.named.get(self.sync.index, 0) - 1
            if left < 0:  # a forked child could not reopen it
                return
            if left:
                handle.named[self.sync.index] = left
                return
            del handle.named[self.sync.index]
            handle.dropped.append(self.sync.index)
        close_dropped(handle)

    @property
    def _handle(self):
        return self.handle

    def delete(self):
        """Release the name, so that the next process that opens it gets a new object.

        Processes that have this object open can keep using it. Its memory is freed when the last
        of them drops it. Without `delete`, a name is released once no process has it open and it
        holds no item, owner or set flag.
        """
        check_write(core_ready(self))
        cdef Call call = Call(self.handle)
        cdef dsm_status status
        with nogil:
            status = dsm_sync_delete(&call.raw, &self.sync)
        call.check(status, self.name)

    @property
    def _index(self):
        """The number of the object's record in the control segment."""
        return self.sync.index

    @property
    def _settings(self):
        """Return the numeric settings with which the record was created."""
        return tuple(self.sync.settings[i] for i in range(6))

    cdef int publish_session(self) except -1:
        # A thread that this operation unblocks sees all that the caller has seen of replicated
        # regions.
        if publish_hook is not None and has_stamps(self.handle):
            publish_hook(self.handle, handover_kind(&self.sync), self.name)
        return 0

    cdef int merge_session(self, bint died) except -1:
        # Background threads take internal locks, and a fork must not find them importing.
        if has_stamps(self.handle) and (merge_hook is not None or not self.name.startswith("\0")):
            merge_session_for(self.handle, died, handover_kind(&self.sync), self.name)
        return 0

    cdef bint finish_wait(self) except -1:
        self.merge_session(False)
        return True

    cdef object attach_session(self, object value):
        # Returns the object to send in place of the value.
        if attach_hook is None or not has_stamps(self.handle):
            return value
        return attach_hook(self.handle, value)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        return DSM_RETRY

    cdef dsm_status attempt_without_gil(self, dsm_call *call, Attempt *what) except *:
        # Waits one slice, without the GIL, for another thread to release the record's internal
        # lock.
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef dsm_status status
        call.wait_ms = 0 if is_still_stalled() else DSM_LOCK_SLICE_MS
        dsm_cluster_enter(cluster)
        with nogil:
            status = self.attempt(call, what)
            dsm_cluster_exit(cluster)
        if self.handle.cluster == NULL:  # closed by another thread meanwhile
            self.handle.refuse()
        if status == DSM_LOCK_TIMEOUT:
            check_stall(self.handle, &call.fault, self.name)
        return status

    cdef bint try_once(self, Attempt *what) except -1:
        # Makes one attempt, and returns whether it succeeded.
        cdef dsm_call call
        cdef dsm_status status
        core_ready(self)
        start_call(&call, self.handle.space)
        status = self.attempt(&call, what)
        if status == DSM_LOCK_TIMEOUT:
            status = self.attempt_without_gil(&call, what)
        if status == DSM_OK:
            return True
        if status == DSM_RETRY or status == DSM_LOCK_TIMEOUT:
            return False
        raise fault_error(status, &call.fault, self.name, 0)

    cdef int perform(self, Attempt *what) except -1:
        # Runs an operation that waits only for the internal lock. Returns 0, or 1 for DSM_RETRY.
        cdef dsm_call call
        cdef dsm_status status
        cdef uint64_t start
        core_ready(self)
        call = dsm_call_make(self.handle.space, 0)
        status = self.attempt(&call, what)
        if status == DSM_LOCK_TIMEOUT:
            start = dsm_os_monotonic_ns()
            while status == DSM_LOCK_TIMEOUT:
                status = self.attempt_without_gil(&call, what)
                waited = (dsm_os_monotonic_ns() - start) * 1e-9
                if status != DSM_LOCK_TIMEOUT or waited >= self.handle.lock_timeout:
                    break  # an interrupt must not hide an effect from the caller
                PyErr_CheckSignals()
                core_ready(self)
        if status == DSM_OK:
            return 0
        if status == DSM_RETRY:
            return 1
        raise fault_error(status, &call.fault, self.name, self.handle.lock_timeout)

    cdef int sleep_slice(self, unsigned which, uint32_t prepared, double seconds) except -1:
        # Sleeps for at most one slice, and then checks for signals and dead holders.
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef uint32_t limit = DSM_LOCK_SLICE_MS * 1000
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef bint is_stalled
        if 0 <= seconds * 1e6 < limit:
            limit = <uint32_t>(seconds * 1e6) + 1
        dsm_cluster_enter(cluster)
        with nogil:
            dsm_sync_sleep(&cluster.space, &self.sync, which, prepared, limit)
            is_stalled = dsm_os_monotonic_ns() - start >= DSM_LOCK_SLICE_MS * 900000
            if is_stalled:
                # A holder that cannot be checked now is checked after the next slice.
                dsm_sync_watch(&call, &self.sync)
            dsm_cluster_exit(cluster)
        try:
            PyErr_CheckSignals()
            if is_stalled:
                self.handle.check_wait()
        except BaseException:
            # This thread may have been the only one woken, so pass the wake-up on.
            if self.handle.cluster != NULL:
                dsm_sync_wake(&self.sync, which, 1)
            raise
        core_ready(self)
        return 0

    cdef bint try_after_reaping(self, Attempt *what) except -1:
        # A last check before giving up. Without an owner or a node, no process has checked yet
        # whether the holder is dead.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        if not dsm__is_unsupervised(self.handle.space):
            return False
        dsm_sync_watch(&call, &self.sync)
        return self.try_once(what)

    cdef bint retry_until(self, Attempt *what, unsigned which, double seconds) except -1:
        # Retries until an attempt succeeds or the seconds pass (never, if negative). True on
        # success.
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef uint32_t prepared
        cdef double left = INFINITY
        core_ready(self)
        if seconds != 0 and (green_wait := greenlet_waits()) is not None:
            return retry_in_greenlet(self, green_wait, what, which, seconds)
        while True:
            prepared = dsm_sync_prepare(&self.sync, which)
            what.due_ns = DSM_SYNC_NEVER
            if self.try_once(what):
                return True
            if seconds >= 0:
                left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
                if left <= 0:
                    return self.try_after_reaping(what)
            self.sleep_slice(which, prepared, min(left, seconds_until(what.due_ns)))

    def _prepare_wait(self, unsigned which):
        """Register a waiting thread, and return the word that a wake-up changes. For tests."""
        core_ready(self)
        return dsm_sync_prepare(&self.sync, which & 1)


cdef bint retry_in_greenlet(SyncCore core, green_wait, Attempt *what, unsigned which,
                            double seconds) except -1:
    # Like `SyncCore.retry_until`, while other greenlets run. An item or a place in a queue serves
    # only one waiter, so those take turns.
    from dsm_native._native.primitives.listener import ObjectWatch
    cdef uint64_t start = dsm_os_monotonic_ns()
    cdef double left = INFINITY
    line = (core.sync.index, which, what.action) if core.sync.kind == DSM_SYNC_QUEUE else None
    with green_wait(ObjectWatch(core, which), line) as wait:
        while True:
            what.due_ns = DSM_SYNC_NEVER
            if wait.arm() and core.try_once(what):
                return True
            if seconds >= 0:
                left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
                if left <= 0:
                    return core.try_once(what) or core.try_after_reaping(what)
            wait.block(min(left, seconds_until(what.due_ns)))


cdef extern from "sync/sync_valid.h" nogil:
    dsm_status dsm_sync_valid(dsm_call *call, const dsm_sync *sync) noexcept
    dsm_status dsm_sync_rebuild(dsm_call *call, const dsm_sync *sync) noexcept


def check_named(Handle handle, bint repair):
    """Verify all synchronization objects. Return (problem messages, repair messages)."""
    cdef Call call = Call(handle)
    cdef dsm_sync sync
    cdef dsm_status status
    cdef uint32_t count = 0, index
    problems, repairs = [], []
    with nogil:
        status = dsm_sync_count(&call.raw, &count)
    call.check(status, handle.name)
    for index in range(count):
        subject = f"synchronization object {index}"
        with nogil:
            status = dsm_sync_at(&call.raw, index, &sync)
        if status == DSM_OK:
            name = sync.record.name[:sync.record.name_bytes].decode(errors="replace")
            subject = f"{KINDS[sync.kind]} {name!r}"
            with nogil:
                status = dsm_sync_valid(&call.raw, &sync)
            if status == DSM_CORRUPT and repair:
                problems.append(f"{subject}: {fault_text(&call.raw.fault)}")
                with nogil:
                    status = dsm_sync_rebuild(&call.raw, &sync)
                if status == DSM_OK:
                    repairs.append(f"{subject}: its derived state was recomputed")
                if status == DSM_CORRUPT:  # already reported
                    continue
        if status == DSM_CORRUPT:
            problems.append(f"{subject}: {fault_text(&call.raw.fault)}")
        elif status != DSM_NOT_FOUND:
            call.check(status, subject)
    return problems, repairs


def named_objects(Handle handle):
    """Return {index: (kind, name, state)} for all named objects, without blocking.

    A lock's state is its holder's (pid, process state letter), or None. A queue's state is (waiting
    items, unfinished items, maxsize, whether it acknowledges), or None while its internal lock is
    held. Other kinds have the state None. The result is not an atomic snapshot.
    """
    cdef dsm_call call
    cdef dsm_sync sync
    cdef dsm_sync_queue_counts counts
    cdef uint64_t maxsize = 0
    cdef uint32_t count = 0, index
    found = {}
    handle_ready(handle)
    call = dsm_call_make(handle.space, 0)
    raise_for(dsm_sync_count(&call, &count), &call, "")
    for index in range(count):
        if dsm_sync_at(&call, index, &sync) != DSM_OK or sync.kind > DSM_SYNC_QUEUE:
            continue  # check() reports corruption, and the other kinds are not listed
        state = None
        if sync.kind == DSM_SYNC_LOCK:
            state = holder_of(handle, &sync)
        elif sync.kind == DSM_SYNC_QUEUE:
            if (dsm_sync_queue_count(&call, &sync, &counts) == DSM_OK
                    and dsm_sync_limit(&call, &sync, &maxsize) == DSM_OK):
                state = counts.waiting, counts.unfinished, maxsize, bool(sync.settings[1])
        name = sync.record.name[:sync.record.name_bytes].decode(errors="replace")
        found[index] = (KINDS[sync.kind], name, state)
    return found


cdef object holder_of(Handle handle, dsm_sync *sync):
    cdef dsm_sync_holder holder
    dsm_sync_lock_holder(handle.space, sync, &holder)
    if not holder.party:
        return None
    return holder.process.pid, chr(dsm_os_process_state(&holder.process))
