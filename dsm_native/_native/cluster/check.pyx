# Verifies segments (csrc/object/check.h, csrc/array/array_check.h), and reports repairs and losses.
from cpython.exc cimport PyErr_CheckSignals
from libc.string cimport memset
from dsm_native._native.arrays.array cimport (
    ArrayMap, dsm_array_check, dsm_array_inspect, dsm_array_repair, dsm_array_repaired,
)
from dsm_native._native.arrays.array_directory cimport look_up
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NODES_MAX, DSM_NOT_FOUND, DSM_NO_REPLICAS, DSM_OK,
    DSM_RETRY, dsm_call, dsm_call_make, dsm_check, dsm_check_report, dsm_fault, dsm_space,
    dsm_nodes_catch_up, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, fault_text, lost_error, raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call, TimedCall

from dsm_native._native.steady_time import sleep


cdef extern from "stripe/losses.h" nogil:
    uint64_t dsm_losses_count(const dsm_space *space, uint32_t stripe) noexcept


cdef extern from "object/repair.h" nogil:
    dsm_status dsm_losses_accept(dsm_call *call, uint32_t stripe) noexcept
    dsm_status dsm_losses_named(dsm_call *call, uint32_t stripe, uint64_t *named) noexcept


cdef extern from "mem/repair_counts.h" nogil:
    ctypedef struct dsm_repair_counts:
        uint64_t stripes_repaired
        uint64_t objects_copied
        uint64_t objects_found_again "objects_attached"
        uint64_t objects_lost
        uint64_t objects_filled
        uint64_t array_copies_repaired "copies_repaired"
        uint64_t arrays_lost
    ctypedef struct dsm_scrubbed:
        uint64_t rounds
        uint64_t bytes
        uint64_t found
        uint64_t rebuilds
        uint64_t takeovers
        uint64_t takeover_ns
        uint32_t takeover_repaired
        uint32_t takeover_left
    void dsm_repair_counts_read(const dsm_space *space, dsm_repair_counts *out) noexcept
    void dsm_scrubbed_read(const dsm_space *space, unsigned node, dsm_scrubbed *out) noexcept


cdef extern from "node/rebuild.h" nogil:
    """
    static inline bool dsm__is_being_replaced(dsm_call *call, unsigned node) {
      dsm_node_entry entry;
      return dsm_loss_detect(call, node, false) != DSM_LOSS_NONE ||
             (dsm_nodes_read(call, node, &entry) == DSM_OK && entry.state == DSM_NODE_UP &&
              entry.temporary);
    }
    #define dsm__awaits_repair(space, stripe) \\
      (dsm_load_relaxed_u32(&dsm_space_lock(space, stripe)->pending) & DSM_PENDING_CORRUPTION)
    """
    bint dsm__is_being_replaced(dsm_call *call, unsigned node) noexcept
    bint dsm__awaits_repair(const dsm_space *space, uint32_t stripe) noexcept


# Findings are stored as C structs while locks are held, because no Python object may be created
# then (I-4). They are formatted afterwards. Findings beyond this number are only counted.
cdef enum:
    FAULTS_MAX = 256


cdef struct Faults:
    uint32_t count
    uint32_t repairs
    dsm_fault unrepaired[FAULTS_MAX]
    dsm_fault repaired[FAULTS_MAX]


cdef void keep_fault(void *context, const dsm_fault *finding) noexcept nogil:
    cdef Faults *faults = <Faults *>context
    if finding.repaired:
        if faults.repairs < FAULTS_MAX:
            faults.repaired[faults.repairs] = finding[0]
            faults.repairs += 1
    elif faults.count < FAULTS_MAX:
        faults.unrepaired[faults.count] = finding[0]
        faults.count += 1


def check_segments(Handle handle, bint repair):
    """Verify all segments, and optionally repair them.

    Returns:
        (stripes, objects, value bytes, problems, repaired, messages, repair messages, broken
        arenas)
    """
    cdef Call call = Call(handle)
    cdef dsm_check_report report
    cdef dsm_status status
    cdef Faults faults
    cdef uint32_t i
    faults.count = faults.repairs = 0
    with nogil:
        status = dsm_check(&call.raw, repair, keep_fault, &faults, &report)
    call.check(status, handle.name)
    texts = [fault_text(&faults.unrepaired[i]) for i in range(faults.count)]
    repairs = [fault_text(&faults.repaired[i]) for i in range(faults.repairs)]
    return (report.stripes, report.objects, report.value_bytes, report.problems,
            report.repaired, texts, repairs, report.broken)


def check_mapping(ArrayMap seen, bint repair):
    """Verify an array's mapped replicas. Return (problems, repaired, messages, repair messages)."""
    cdef dsm_call call = dsm_call_make(&seen.cluster.space, 0)
    cdef dsm_check_report report
    cdef dsm_status status
    cdef Faults faults
    cdef uint32_t i
    faults.count = faults.repairs = 0
    memset(&report, 0, sizeof(report))
    with nogil:
        status = dsm_array_check(&call, &seen.array, repair, keep_fault, &faults, &report)
    raise_for(status, &call, seen.name)
    subject = f"array {seen.name!r}: "
    return (report.problems, report.repaired,
            [subject + fault_text(&faults.unrepaired[i]) for i in range(faults.count)],
            [subject + fault_text(&faults.repaired[i]) for i in range(faults.repairs)])


def inspect_array(Handle handle, str name):
    """Map an array for verification, even if some replicas are lost. Return None if it is absent.

    Raises:
        NoReplicasAvailableError: If all replicas are lost.
    """
    cdef ArrayMap found = ArrayMap.make(handle, name)
    cdef dsm_call call = dsm_call_make(&found.cluster.space, DSM_LOCK_SLICE_MS)
    cdef uint32_t entry = 0
    cdef uint64_t segment_number = 0
    cdef dsm_status status = look_up(name, &call, &entry, &segment_number)
    if status == DSM_OK:
        with nogil:
            status = dsm_array_inspect(&call, entry, segment_number, &found.array)
        found.mapped = status == DSM_OK
    if status == DSM_NO_REPLICAS:
        raise lost_error(name)
    if status != DSM_OK and status not in (DSM_NOT_FOUND, DSM_RETRY, DSM_LOCK_TIMEOUT):
        raise fault_error(status, &call.fault, name, 0)
    return found if found.mapped else None


def repair_array(Handle handle, str name):
    """Recreate the lost parts of an array. Return the number of replicas or tile words repaired.

    Raises:
        LockTimeoutError: If open blocks do not end in time.
        NoReplicasAvailableError: If all replicas are lost.
        StoreFullError: If there is no memory for a new replica.
    """
    cdef TimedCall timed_call = TimedCall(handle)
    cdef dsm_array_repaired done
    cdef dsm_status status
    cdef uint32_t entry = 0
    cdef uint64_t segment_number = 0
    while True:
        status = look_up(name, &timed_call.raw, &entry, &segment_number)
        if status == DSM_OK:
            with nogil:
                status = dsm_array_repair(&timed_call.raw, entry, segment_number, &done)
        if status == DSM_NOT_FOUND:
            return 0
        if status == DSM_NO_REPLICAS:
            raise lost_error(name)
        if timed_call.done(DSM_LOCK_TIMEOUT if status == DSM_RETRY else status, name):
            return done.copies
        sleep(0.001)


def counters(Handle handle):
    """Return a dict of the cluster's total repairs, copies, recoveries and losses."""
    cdef dsm_repair_counts counts
    handle_ready(handle)
    dsm_repair_counts_read(handle.space, &counts)
    return counts


def scrubbed(Handle handle, unsigned node):
    """Return a dict of a node's scrubbing counters, and how often its segment was replaced."""
    cdef dsm_scrubbed counts
    handle_ready(handle)
    dsm_scrubbed_read(handle.space, node if node < DSM_NODES_MAX else 0, &counts)
    return {"scrub_rounds": counts.rounds, "scrubbed_bytes": counts.bytes,
            "damaged_stripes": counts.found, "rebuilds": counts.rebuilds,
            "takeovers": counts.takeovers, "takeover_ms": counts.takeover_ns / 1e6,
            "takeover_repairs": counts.takeover_repaired,
            "takeover_stripes_left": counts.takeover_left}


def find_lost_segments(Handle handle):
    """Return the nodes whose segment must be rebuilt, and the temporary nodes of a rebuild."""
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    cdef unsigned node
    found = []
    dsm_nodes_catch_up(&call.raw)
    for node in range(DSM_NODES_MAX):
        if dsm__is_being_replaced(&call.raw, node):
            found.append(node)
    return found


def count_deferred_repairs(Handle handle):
    """Return the number of stripes with corruption that was found but is not repaired yet."""
    cdef uint32_t stripe, count = 0
    cdef Call call = Call(handle)
    for stripe in range(call.raw.space.stripe_count):
        if dsm__awaits_repair(call.raw.space, stripe):
            count += 1
    return count


def unknown_losses(Handle handle):
    """Return {stripe: number of objects that were lost together with their keys}."""
    cdef uint32_t stripe
    cdef uint64_t count
    handle_ready(handle)
    found = {}
    for stripe in range(handle.space.stripe_count):
        count = dsm_losses_count(handle.space, stripe)
        if count:
            found[stripe] = count
    return found


def lost_stripes(Handle handle):
    """Return the stripes that have lost objects whose loss was not accepted.

    A stripe that a stopped process holds is included if its loss is known. If any object was ever
    lost, this locks each stripe in turn.
    """
    cdef uint32_t stripe
    cdef uint64_t named = 0
    cdef Call call
    cdef dsm_status status
    found = []
    if counters(handle)["objects_lost"] == 0:
        return found
    for stripe in range(handle.space.stripe_count):
        call = Call(handle, DSM_LOCK_SLICE_MS)
        with nogil:
            status = dsm_losses_named(&call.raw, stripe, &named)
        if status != DSM_OK or named or dsm_losses_count(call.raw.space, stripe):
            found.append(stripe)
        PyErr_CheckSignals()
    return found


def accept_losses(Handle handle, uint32_t stripe):
    """Treat missing keys of the stripe as absent from now on. Waits for the stripe's lock."""
    cdef TimedCall timed_call = TimedCall(handle)
    cdef dsm_status status
    while True:
        with nogil:
            status = dsm_losses_accept(&timed_call.raw, stripe)
        if timed_call.done(status, handle.name):
            return
