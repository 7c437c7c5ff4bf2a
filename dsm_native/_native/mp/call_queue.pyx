# The two ends of a call queue (csrc/mem/call_queue.h), which carries the calls of `dsm_native.mp`.
#
# A call is the tuple (mode, function, args, kwargs), serialized as one value. A short message is
# the payload of its record. Any other is in its sender's spool, and the payload names the span.
# A bundle of chunks has their size in place of `kwargs`.
#
# Both directions share the blocks of the queue's file. The ticket of an outcome is the serial of
# its call, and a call's message has one of its own. The owner drops both when they are outdated.
# cython: auto_pickle=False
cimport cython
from cpython.buffer cimport PyBUF_WRITE
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.object cimport PyObject, PyObject_GenericGetAttr
from cpython.pythread cimport PyThread_get_thread_ident
from dsm_native._native.core cimport (
    DSM_NOT_FOUND, DSM_OK, dsm_os_monotonic_ns, dsm_os_pause, dsm_os_recent_ns, dsm_status,
    uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.free_threading cimport HAS_GIL
from dsm_native._native.mp.blocks cimport (
    DSM_BLOCKS_TABLE_ALIGNMENT, Blocks, dsm_blocks_drop, dsm_blocks_end, dsm_blocks_shm,
    dsm_blocks_trim, dsm_blocks_trim_due,
)
from dsm_native._native.mp.spool cimport Span, Spool
from dsm_native._native.values.messages cimport dumps, loads
from libc.math cimport INFINITY
from libc.stdint cimport int64_t
from libc.string cimport memset
from libcpp cimport bool as cbool
from posix.time cimport CLOCK_PROCESS_CPUTIME_ID, clock_gettime, timespec
from posix.types cimport clockid_t, pid_t
from posix.unistd cimport _exit, getpid

import multiprocessing
import sys
import threading
from collections import deque
from functools import partial
from itertools import islice
from multiprocessing.pool import mapstar, starmapstar
from pickle import PicklingError
from types import BuiltinFunctionType, FunctionType, MethodType
from weakref import getweakrefcount

from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.stack_report import StackReport
from dsm_native._native.values import hold
from dsm_native.exceptions import CorruptError


cdef extern from "os/os.h" nogil:
    const volatile uint32_t *dsm_os_fork_flag_open() noexcept
    void dsm_os_fork_flag_close(const volatile uint32_t *flag) noexcept

cdef extern from "os/os_heap.h" nogil:
    void dsm_os_heap_trim() noexcept

cdef extern from "os/os_memory_file.h" nogil:
    void *dsm_os_memory_file_map(int file, uint64_t size) noexcept
    void dsm_os_memory_file_unmap(void *start, uint64_t size) noexcept
    cbool dsm_os_memory_file_truncate(int file, uint64_t size) noexcept

# mailbox.pxd also declares the rings, but a module that uses it imports the cluster's handle.
cdef extern from "mem/call_queue.h" nogil:
    enum:
        DSM_CALL_INLINE_BYTES
        DSM_CALL_REQUEST
        DSM_CALL_RESULT
        DSM_CALL_ERROR
        DSM_CALL_UNSTARTED
        DSM_CALL_LOST
        DSM_CALL_ISOLATED_REQUEST
        DSM_CALL_EARLY_RESULT
        DSM_CALL_EARLY_ERROR
        DSM_CALL_UNREADABLE
        DSM_CALL_DECLINED
    ctypedef struct dsm_mailbox_ring_shm:
        pass
    ctypedef struct dsm_record_shm:
        uint32_t bytes
        uint8_t kind
        uint8_t codec
        uint64_t serial
    ctypedef struct dsm_call_outcome:
        dsm_record_shm record
        const uint8_t *payload
        uint32_t worker
    ctypedef struct dsm_call_queue:
        void *shared
        void *oldest
        uint32_t workers
        uint32_t slots
    dsm_status dsm_mailbox_ring_next(const dsm_mailbox_ring_shm *ring, uint64_t *at,
                                     dsm_record_shm *record, const uint8_t **payload)
    uint64_t dsm_mailbox_ring_tail(const dsm_mailbox_ring_shm *ring)
    uint64_t dsm_mailbox_ring_head(const dsm_mailbox_ring_shm *ring)
    void dsm_fence_acquire()
    uint64_t dsm_call_queue_bytes(uint32_t workers, uint32_t slots)
    dsm_mailbox_ring_shm *dsm_call_queue_calls(dsm_call_queue *queue)
    dsm_mailbox_ring_shm *dsm_call_queue_outcomes(dsm_call_queue *queue, uint32_t worker)
    cbool dsm_call_queue_fits(const dsm_mailbox_ring_shm *ring, uint64_t size)
    void dsm_call_queue_init(dsm_call_queue *queue)
    cbool dsm_call_queue_post(dsm_call_queue *queue, dsm_record_shm *record, const void *payload)
    cbool dsm_call_queue_revoke(dsm_call_queue *queue, uint64_t serial)
    dsm_status dsm_call_queue_peek(dsm_call_queue *queue, dsm_call_outcome *out)
    void dsm_call_queue_consume(dsm_call_queue *queue, const dsm_call_outcome *outcome)
    uint32_t dsm_call_queue_notices(dsm_call_queue *queue)
    void dsm_call_queue_notify(dsm_call_queue *queue)
    void dsm_call_queue_lead(dsm_call_queue *queue)
    void dsm_call_queue_leave(dsm_call_queue *queue)
    void dsm_call_queue_wait_leading(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us)
    cbool dsm_call_queue_wait_collecting(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us)
    void dsm_call_queue_set_urgent(dsm_call_queue *queue, cbool urgent)
    cbool dsm_call_queue_is_ready(dsm_call_queue *queue, uint32_t worker)
    cbool dsm_call_queue_is_busy(dsm_call_queue *queue, uint32_t worker)
    uint64_t dsm_call_queue_taken(dsm_call_queue *queue, uint32_t worker)
    uint64_t dsm_call_queue_expire(dsm_call_queue *queue, uint32_t worker, uint64_t timeout_ns)
    cbool dsm_call_queue_recover(dsm_call_queue *queue, uint32_t worker, const void *payload,
                                 uint32_t size)
    void dsm_call_queue_stop(dsm_call_queue *queue)
    void dsm_call_queue_set_ready(dsm_call_queue *queue, uint32_t worker)
    cbool dsm_call_queue_is_stopped(dsm_call_queue *queue)
    cbool dsm_call_queue_has_owner(dsm_call_queue *queue)
    dsm_status dsm_call_queue_take(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                                   void *payload)
    void dsm_call_queue_wait_working(dsm_call_queue *queue, uint32_t worker, uint32_t wait_us)
    cbool dsm_call_queue_start_clock(dsm_call_queue *queue, uint64_t serial)
    cbool dsm_call_queue_finish(dsm_call_queue *queue, uint64_t serial)
    cbool dsm_call_queue_reply(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                               const void *payload)

cdef enum:
    MODE_CALL     # function(*args, **kwargs)
    MODE_MAP      # [function(item) for item in args]
    MODE_STARMAP  # [function(*item) for item in args]
    MODE_FAIL     # the outcome is the exception `args`
    MODE_TEMPLATE   # function(args, buffers of the message) loads the call (mp/_templates.py)

cdef enum:
    IN_SPOOL = 1  # the codec of a record whose payload is a Span
    IDLE_US = 1_000_000  # after this time without calls, spools return their memory
    TRIM_BYTES = 8 << 20  # of messages, after which an idle process also trims its heap

cdef dict modules = sys.modules
cdef list arrived = hold.arrived, borrowed = hold.borrowed
cdef object job_counter = multiprocessing.pool.job_counter  # standard result objects use it too

CALL, MAP, STARMAP, TEMPLATE = MODE_CALL, MODE_MAP, MODE_STARMAP, MODE_TEMPLATE
SPOOL_BYTES = 1 << 44  # the part of a sparse file that belongs to one worker

include "call_gauges.pxi"
include "call_bundles.pxi"


cdef class QueueEnd:
    """The mapping of a queue, its gauges, cursors and blocks. Its file also holds the calls."""

    cdef dsm_call_queue queue
    cdef Gauge *gauges
    cdef dsm_atomic_u64 *cursors
    cdef Spool call_spool
    cdef Blocks blocks
    cdef const volatile uint32_t *is_original  # 0 in a forked child
    cdef uint64_t size
    cdef uint64_t trimmed_at  # the bytes that had been moved at the last trim of the heap

    cdef int attach(self, int descriptor, uint32_t workers, uint32_t slots) except -1:
        cdef uint64_t gauges_offset = (dsm_call_queue_bytes(workers, slots) + 63) // 64 * 64
        cdef uint64_t end = gauges_offset + workers * sizeof(Gauge) + slots * sizeof(dsm_atomic_u64)
        cdef uint64_t table_offset = end + -end % DSM_BLOCKS_TABLE_ALIGNMENT
        self.size = table_offset + sizeof(dsm_blocks_shm)
        self.queue.workers, self.queue.slots = workers, slots
        self.queue.oldest = PyMem_Calloc(workers, sizeof(dsm_call_outcome))
        self.is_original = dsm_os_fork_flag_open()
        if self.queue.oldest == NULL or self.is_original == NULL:
            raise MemoryError
        self.queue.shared = dsm_os_memory_file_map(descriptor, self.size)
        if self.queue.shared == NULL:
            PyErr_SetFromErrno(OSError)
        self.gauges = <Gauge *>(<char *>self.queue.shared + gauges_offset)
        self.cursors = <dsm_atomic_u64 *>&self.gauges[workers]
        self.call_spool = Spool(descriptor, self.size)
        self.blocks = self.call_spool.blocks = Blocks(descriptor, table_offset)
        return 0

    cdef void trim_heap(self, uint64_t moved_bytes) noexcept:
        if moved_bytes - self.trimmed_at > TRIM_BYTES:
            self.trimmed_at = moved_bytes
            with nogil:
                dsm_os_heap_trim()

    def __dealloc__(self):
        PyMem_Free(self.queue.oldest)
        if self.is_original != NULL:
            dsm_os_fork_flag_close(self.is_original)
        if self.queue.shared != NULL:
            dsm_os_memory_file_unmap(self.queue.shared, self.size)


cdef bint is_found(dsm_status status) except -1:
    if status != DSM_OK and status != DSM_NOT_FOUND:
        raise CorruptError("cannot read the pool's queue: a stray write has changed its shared "
                           "memory; create a new pool")
    return status == DSM_OK


cdef const void *pack(dsm_mailbox_ring_shm *ring, Spool spool, object message, Span *span,
                      uint64_t ticket, dsm_record_shm *record) except NULL:
    # Describes the message in a record and returns the payload. A span with a size is reused.
    cdef Span written
    memset(record, 0, sizeof(dsm_record_shm))
    record.kind = DSM_CALL_REQUEST
    if not span.size:
        if type(message) is bytes and dsm_call_queue_fits(ring, len(<bytes>message)):
            record.bytes = len(<bytes>message)
            return PyBytes_AS_STRING(message)
        spool.write(message, &written, ticket)
        span[0] = written
    record.codec, record.bytes = IN_SPOOL, sizeof(Span)
    return span


cdef object unpack(Spool spool, const dsm_record_shm *record, const void *payload, bint claims):
    if record.codec == IN_SPOOL:
        return spool.read(<const Span *>payload, claims)
    return PyBytes_FromStringAndSize(<const char *>payload, record.bytes)


cdef class BaseTemplate:
    """A callable that was pickled at submission. A subclass has the method `dump(request)`."""

    cdef public object function
    cdef public bint is_declined  # a worker cannot map its file, so calls must carry a copy


def dump_call(call, dump=None):
    """Return the message, what to retain during the call, and the bytes of new shared memory.

    `dump` replaces `dumps`, and has its parameters.
    """
    cdef list lent = []
    override = check_buffer = held = None
    # A program without arrays of `share` or `zeros` starts sooner without that module.
    views = modules.get("dsm_native._values.arrays.shared_views")
    if views is not None and getattr(views, "are_present", bool)():
        held = []
        override, check_buffer = partial(views.refer, held), views.check_buffer
    if dump is None:
        message = dumps(call, override, False, check_buffer, lent)
    else:
        message = dump(call, override, False, check_buffer, lent)
    if not held:
        return message, lent or None, 0
    size = views.count_new_bytes(held)
    return message, held + lent, size


cdef bint names_descriptor(bytes stream) except -1:
    # The sender holds a descriptor for such a message, which only one reader can fetch.
    return b"multiprocessing.resource_sharer" in stream


cpdef bint is_single_use(bytes stream) except -1:
    """Return whether a pickle can be loaded only once."""
    if "multiprocessing.resource_sharer" not in modules and "torch" not in modules:
        return False
    return names_descriptor(stream) or b"torch.multiprocessing.reductions" in stream


cpdef object decode(object message):
    """Return the value of a message."""
    value = loads(message) if type(message) is bytes else loads(message[0], message[1:])
    if arrived:
        del arrived[:]
    return value


include "../values/conversion.pxi"
include "call_pacing.pxi"
include "call_survey.pxi"
include "call_jobs.pxi"
include "call_table.pxi"
include "call_job_table.pxi"
include "call_encoder.pxi"
include "call_sender.pxi"
include "call_streams.pxi"
include "call_intake.pxi"
include "call_receiver.pxi"
include "call_supervision.pxi"
include "call_owner.pxi"
include "call_worker.pxi"
