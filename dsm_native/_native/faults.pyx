# Converts a status and its fault record from the core to a typed exception.
#
# `subject` is the key, region or other object of the failed operation.
from dsm_native._native.core cimport (
    DSM_ABORTED, DSM_BROKEN, DSM_CLOSED, DSM_CORRUPT, DSM_EXISTS, DSM_FORKED, DSM_KEY_TOO_LONG,
    DSM_LAYOUT, DSM_LOCK_TIMEOUT, DSM_NO_CLUSTER, DSM_NO_REPLICAS,
    DSM_NOT_FOUND, DSM_NOT_OWNER, DSM_OS,
    DSM_OVERFLOW, DSM_STATUS_COUNT, DSM_STORE_FULL, DSM_TOO_MANY, DSM_TORN, DSM_USAGE,
    DSM_VERSION_CONFLICT, DSM_WRONG_TYPE, dsm_fault,
    dsm_os_process_state, dsm_os_available_bytes, dsm_status, dsm_status_exception,
    dsm_status_message, dsm_status_name,
)
from libc.errno cimport ENOMEM, errno
from libc.stdint cimport int64_t, uint64_t

import os

from dsm_native import exceptions

cdef extern from "base/status.h":
    const dsm_status DSM_SHUT_DOWN

cdef extern from "os/os_failure.h" nogil:
    const char *dsm_os_failed_call(int *number) noexcept

cdef extern from "os/os_held_file.h" nogil:
    uint64_t dsm_os_held_file_available_bytes() noexcept

cdef dict STATES = {"T": "stopped", "t": "traced", "R": "running", "S": "sleeping",
                    "D": "in the kernel", "Z": "dead, not yet reaped", "?": "gone"}
cdef uint64_t SPARE_BYTES = 2 << 20  # more than the core leaves free in /dev/shm


def status_table():
    """Return (name, exception name, message) for every status of the core, in order."""
    cdef int i
    return [(dsm_status_name(<dsm_status>i).decode(),
             dsm_status_exception(<dsm_status>i).decode(),
             dsm_status_message(<dsm_status>i).decode()) for i in range(DSM_STATUS_COUNT)]


cdef str location(const dsm_fault *fault):
    parts = []
    if fault.node >= 0:
        parts.append(f"node {fault.node}")
    if fault.stripe >= 0:
        parts.append(f"stripe {fault.stripe}")
    return " of ".join(reversed(parts)) if parts else "the control segment"


cdef str fault_text(const dsm_fault *fault):
    # Describe a violated invariant, or the repair of one.
    what = fault.what.decode() if fault.what != NULL else "unknown invariant"
    if fault.repaired:
        return f"{what} ({location(fault)})"
    return f"{what} ({location(fault)}: {fault.left:#x} against {fault.right:#x})"


cdef str holder_text(const dsm_fault *fault):
    if fault.process.pid == 0:
        return "an unknown process"
    code = chr(dsm_os_process_state(&fault.process))
    text = f"pid {fault.process.pid}, state {code} ({STATES.get(code, 'in the kernel')})"
    if code in "Tt":
        text += f"; continue it with `kill -CONT {fault.process.pid}`"
    return text


cdef str usage_text(const dsm_fault *fault, object subject):
    if fault.what == NULL:
        return f"{subject!r} is outside its documented range"
    # `what` is either the name of a setting or a message that may refer to {left} and {right}.
    what = fault.what.decode()
    if not what.isidentifier():
        return f"{subject!r}: {what.format(left=fault.left, right=fault.right)}"
    return f"{subject!r}: {what} is {fault.right}, but {fault.left} was requested"


cdef str limit_text(uint64_t size, bint of_segment):
    # Describe the limit that refused `size` bytes. With `of_segment`, it may be segment_bytes.
    shm = os.statvfs("/dev/shm")
    free, available = shm.f_bavail * shm.f_frsize, dsm_os_available_bytes()
    memory = dsm_os_held_file_available_bytes()
    if memory < size + SPARE_BYTES:
        limit = f"the memory of this machine or container, which has {memory:,} bytes left"
    elif of_segment and available >= size + SPARE_BYTES:
        limit = "the cluster's segment_bytes"
    elif available + SPARE_BYTES < free:
        limit = f"the memory of this machine or container, which has {available:,} bytes left"
    else:
        limit = (f"the size of /dev/shm, {shm.f_blocks * shm.f_frsize:,} bytes (in a container: "
                 f"--shm-size)")
    return f"/dev/shm has {free:,} bytes free; the limit is {limit}"


cdef tuple full_text(const dsm_fault *fault, object subject):
    # Return (cause, remedy).
    what = fault.what.decode() if fault.what != NULL else "no space"
    if fault.stripe >= 0:
        return (f"{what}: cannot add {subject!r} to its {fault.left:,} keys ({location(fault)})",
                "create the cluster with more stripes")
    limit = limit_text(fault.left, "segment" in what or what == "the store is full")
    if fault.node < 0 and fault.right:
        return (f"{what}: {subject!r} needs {fault.left:,} bytes, but at most {fault.right:,} are "
                f"possible. {limit}", "split it, or raise that limit")
    if fault.node < 0 and ("array" in what or "image" in what):
        return (f"{what}: {subject!r} needs {fault.left:,} bytes for each replica. {limit}",
                "make it smaller, delete others, or raise that limit")
    requester = f"node {fault.node}" if fault.node >= 0 else "the control segment"
    used = f"it has {fault.right:,} bytes in use, and " if fault.right else ""
    return (f"{what}: {requester} asked for {fault.left:,} bytes for {subject!r}; {used}{limit}",
            "delete objects, or raise that limit")


cdef object full_error(const dsm_fault *fault, object subject, bint changed):
    text, remedy = full_text(fault, subject)
    outcome = remedy.capitalize() if changed else f"Nothing was changed; {remedy}"
    return exceptions.StoreFullError(f"{text}. {outcome}")


cdef object lock_error(const dsm_fault *fault, object subject, double waited):
    if fault.what == NULL:
        return fault_error(DSM_LOCK_TIMEOUT, fault, subject, waited)
    return exceptions.LockTimeoutError(
        f"timed out after {waited:.3g} s on {subject!r}: {fault.what.decode()} (tile or entry "
        f"{fault.left}); it is held by {holder_text(fault)}. Nothing was changed"
    )


cdef object corruption_error(dsm_status status, const dsm_fault *fault, object subject):
    if status == DSM_CORRUPT and fault.node < 0 and fault.stripe < 0:
        return exceptions.CorruptError(
            f"{subject!r} is corrupt: {fault_text(fault)}. The rest of the cluster is unaffected. "
            "Run Cluster.check(repair=True); if that fails, use another name, or take a "
            "checkpoint and restore it"
        )
    if status == DSM_CORRUPT:
        return exceptions.CorruptError(
            f"cannot access {subject!r}, because its stripe is corrupt: {fault_text(fault)}. "
            "Other stripes are unaffected; run Cluster.check(repair=True) to repair it from a "
            "replica"
        )
    if status == DSM_NO_REPLICAS:
        return exceptions.NoReplicasAvailableError(
            f"cannot read {subject!r}: {fault.what.decode()} ({location(fault)}). Other keys are "
            "unaffected; write it again, or see Cluster.lost() and Cluster.accept_loss()"
        )
    return exceptions.LayoutError(
        f"cannot attach to cluster {subject!r}: another release of dsm_native created it with "
        f"segment layout {fault.left}, and this release uses layout {fault.right}. To upgrade it: "
        "(1) with that release, drain the queues, copy the counters, and run "
        f"dsm_native.attach({subject!r}).checkpoint(DIR); "
        f"(2) run `dsm stop {subject} --no-checkpoint`; (3) with this release, run "
        f"`dsm restore DIR {subject}`. If the data is not needed, step 2 is enough")


cdef object lost_error(str array):
    return exceptions.NoReplicasAvailableError(
        f"array {array!r} is lost: the segments of all its replicas are missing or corrupt. Other "
        "arrays and keys are unaffected; call Cluster.accept_loss(), and then create it again"
    )


cdef object system_error(const dsm_fault *fault, object subject, int number):
    cdef bint too_large = fault.what != NULL and <bytes>fault.what == b"address space"
    call = dsm_os_failed_call(&number).decode()
    if too_large:
        call, number = "mmap", ENOMEM
    text = f"{call} failed: {os.strerror(number)}"
    if number == ENOMEM:
        from dsm_native._native.address_space import explain_refusal

        text += explain_refusal(str(subject), fault.left if too_large else 0)
    return exceptions.SystemCallError(number, text, str(subject))


cdef object state_error(dsm_status status, const dsm_fault *fault, object subject, int number):
    # The errors about limits, ownership and the cluster's state. `number` is the saved errno.
    if status == DSM_TOO_MANY:
        what = fault.what.decode() if fault.what != NULL else "entries"
        remedy = ("; close a handle that is no longer needed, or use threads, which share one"
                  if what == "attached processes" else "")
        return exceptions.LimitError(
            f"limit reached for {subject!r}: at most {fault.left} {what} are possible{remedy}"
        )
    if status == DSM_USAGE:
        return exceptions.UsageError(usage_text(fault, subject))
    if status == DSM_EXISTS:
        return exceptions.ClusterExistsError(
            f"cannot create the cluster: a cluster named {subject!r} is running; join it with "
            f"attach({subject!r}), or stop it with `dsm stop {subject}`"
        )
    if status == DSM_NO_CLUSTER:
        has_cause = fault.what != NULL and fault.left == fault.right
        cause = f": {fault.what.decode()}" if has_cause else ""
        return exceptions.ClusterNotFoundError(
            f"no cluster named {subject!r} is running for this user{cause}; run `dsm ls` to list "
            "the clusters"
        )
    if status == DSM_CLOSED:
        return exceptions.ClosedError(f"cannot use {subject!r}: its cluster is closed")
    if status == DSM_FORKED:
        return exceptions.ForkedError(
            f"cannot use {subject!r} in a forked child: it belongs to the parent process"
        )
    if status == DSM_NOT_OWNER:
        return exceptions.NotOwnerError(
            f"cannot release {subject!r}: {fault.what.decode()} ({fault.left:#x} against "
            f"{fault.right:#x})"
        )
    if status == DSM_BROKEN:
        return exceptions.BrokenBarrierError(
            f"barrier {subject!r} is broken: a party died, timed out or aborted it; call reset() "
            "to use it again"
        )
    if status == DSM_SHUT_DOWN:
        return exceptions.QueueShutDownError(
            f"cannot {fault.what.decode()} queue {subject!r}: it was shut down; delete() it to use "
            "its name again"
        )
    if status == DSM_OS:
        return system_error(fault, subject, number)
    return exceptions.DSMError(f"{subject!r}: {dsm_status_message(status).decode()}")


cdef object fault_error(dsm_status status, const dsm_fault *fault, object subject, double waited,
                        bint changed=False):
    cdef int number = errno
    if status == DSM_NOT_FOUND:
        return exceptions.KeyNotFoundError(subject)
    if status == DSM_LOCK_TIMEOUT:
        error = exceptions.LockTimeoutError(
            f"cannot access {subject!r}: the lock of {location(fault)} was not acquired within "
            f"{waited:.3g} s; it is held by {holder_text(fault)}. Nothing was changed"
        )
        error._holder_pid = fault.process.pid  # awaited writes share threads by their obstacle
        return error
    if status == DSM_VERSION_CONFLICT:
        return exceptions.VersionConflictError(
            f"cannot write {subject!r}: expected version {fault.left}, found "
            + (f"version {fault.right}" if fault.right else "no object"), fault.right)
    if status == DSM_ABORTED:
        return exceptions.TransactionAbortedError(
            f"transaction aborted: {subject!r} was changed from version {fault.left} to "
            f"version {fault.right} (0 means absent) after it was read. Nothing was changed; "
            "run the transaction again",
            key=subject, expected=fault.left, version=fault.right)
    if status == DSM_STORE_FULL:
        return full_error(fault, subject, changed)
    if status == DSM_KEY_TOO_LONG:
        return exceptions.KeyTooLongError(
            f"cannot use the key: it takes {fault.left:,} bytes encoded, and the limit is "
            f"{fault.right:,}; use a digest of it instead"
        )
    if status == DSM_WRONG_TYPE:
        return exceptions.ValueTypeError(
            f"cannot add to {subject!r}: the stored value is not a signed 64-bit int; use apply() "
            "for other values"
        )
    if status == DSM_TORN:
        return exceptions.TornWriteError(
            f"cannot use array {subject!r}: tile {fault.left} is torn, because pid {fault.right} "
            "was killed while writing to it; call accept() or restore()"
        )
    if status == DSM_OVERFLOW:
        return exceptions.CounterOverflowError(
            f"cannot add to {subject!r}: {<int64_t>fault.left} plus {<int64_t>fault.right} leaves "
            "the signed 64-bit range; the counter is unchanged"
        )
    if status == DSM_CORRUPT or status == DSM_NO_REPLICAS or status == DSM_LAYOUT:
        return corruption_error(status, fault, subject)
    return state_error(status, fault, subject, number)
