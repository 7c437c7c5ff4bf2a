# Finds, creates, replaces and removes arrays: a binding of csrc/array/array_directory.h.
#
# Waits are sliced as in array.pyx. A caller that claims a directory entry always completes it, so
# an exception never leaves a partial array.
from libc.string cimport memset

from dsm_native._native.arrays.array cimport (
    ArrayMap, DSM_ARRAY_DESCRIPTION_MAX, DSM_ARRAY_DIMENSIONS_MAX, dsm_array_create,
    dsm_array_entries, dsm_array_entry_name, dsm_array_find, dsm_array_geometry_shm,
    dsm_array_repair, dsm_array_repaired, dsm_array_open, dsm_array_publish, dsm_array_reserve,
    dsm_array_reserve_new, dsm_array_complete,
)
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NO_REPLICAS, DSM_NOT_FOUND, DSM_OK,
    DSM_RETRY, dsm_call, dsm_call_make, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, lost_error, raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport TimedCall

from dsm_native._native.steady_time import sleep
from dsm_native.exceptions import (
    CorruptError, LockTimeoutError, NoReplicasAvailableError, StoreFullError, UsageError,
)

include "../write_check.pxi"

cdef double PAUSE_S = 0.001  # between polls while another process creates the array


def find_array(Handle handle, str name, timeout=None):
    """Return the mapping of the named array, or None.

    Lost replicas are recreated. If that is not possible now, a replica whose file is still open in
    another process is used as it is.
    """
    cdef ArrayMap found
    cdef TimedCall timed_call = TimedCall(handle, timeout)
    cdef dsm_call *call = &timed_call.raw
    cdef dsm_status status
    cdef uint32_t entry = 0
    cdef uint64_t segment_number = 0
    cdef bint usable
    while True:
        found = ArrayMap.make(handle, name)
        status = look_up(name, call, &entry, &segment_number)
        if status == DSM_OK:
            with nogil:
                status = dsm_array_open(call, entry, segment_number, &found.array)
            found.mapped = status == DSM_OK
        if status == DSM_OK and found.sound:
            return found
        if status == DSM_NOT_FOUND:
            return None
        if status in (DSM_OK, DSM_CORRUPT, DSM_NO_REPLICAS) and segment_number:
            usable = status == DSM_OK
            status = repair(call, entry, segment_number)
            if status != DSM_OK and usable:
                return found
            if status == DSM_NO_REPLICAS:
                raise lost_error(name)
        if not timed_call.done(DSM_LOCK_TIMEOUT if status == DSM_RETRY else status, name):
            sleep(0 if status == DSM_RETRY else PAUSE_S)


cdef dsm_status repair(dsm_call *call, uint32_t entry, uint64_t segment_number) except *:
    cdef dsm_array_repaired done
    cdef dsm_status status
    with nogil:
        status = dsm_array_repair(call, entry, segment_number, &done)
    return status


cdef dsm_status look_up(str name, dsm_call *call, uint32_t *entry,
                        uint64_t *segment_number) except *:
    # Looks up the segments that the name currently refers to.
    encoded = name.encode()
    cdef const char *text = encoded
    cdef uint32_t length = <uint32_t>len(encoded)
    with nogil:
        return dsm_array_find(call, text, length, entry, segment_number)


def array_is_lost(Handle handle, str name):
    """Repair the array if possible, and return whether all its replicas are lost."""
    try:
        find_array(handle, name)
    except NoReplicasAvailableError:
        return True
    except (CorruptError, LockTimeoutError, StoreFullError):
        pass  # corrupt, held or out of space, but not lost
    return False


def give_up_array(Handle handle, str name):
    """Remove an array if all its replicas are lost. Return whether it was removed."""
    cdef ArrayMap seen = ArrayMap.make(handle, name)
    cdef dsm_call call = dsm_call_make(&seen.cluster.space, DSM_LOCK_SLICE_MS)
    cdef uint32_t entry = 0
    cdef uint64_t segment_number = 0, unused = 0
    cdef dsm_status status = look_up(name, &call, &entry, &segment_number)
    if status != DSM_OK or repair(&call, entry, segment_number) != DSM_NO_REPLICAS:
        return False
    with nogil:
        status = dsm_array_reserve(&call, entry, segment_number, &unused)
    if status != DSM_OK:
        return False
    try:
        publish_entry(seen, entry, 0)
    finally:
        complete_entry(seen, entry)
    return True


cdef int fill_geometry(dsm_array_geometry_shm *out, object asked,
                       uint64_t segment_number) except -1:
    cdef uint32_t i
    memset(out, 0, sizeof(dsm_array_geometry_shm))
    shape = asked["shape"]
    if len(shape) > DSM_ARRAY_DIMENSIONS_MAX:
        raise UsageError(
            f"cannot create the array: its shape has more than {DSM_ARRAY_DIMENSIONS_MAX} "
            "dimensions; use fewer")
    if len(asked["description"].encode()) > DSM_ARRAY_DESCRIPTION_MAX:
        raise UsageError(
            "cannot create the array: the description of its dtype exceeds "
            f"{DSM_ARRAY_DESCRIPTION_MAX:,} bytes; use fewer or shorter fields"
        )
    out.segment_number = segment_number
    out.data_bytes = asked["data_bytes"]
    out.item_bytes = asked["item_bytes"]
    out.tile_bytes = asked["tile_bytes"]
    out.replicas = asked["replicas"]
    out.undo = asked["undo"]
    out.fortran = asked["fortran"]
    out.dimensions = len(shape)
    out.description_bytes = len(asked["description"].encode())
    for i in range(out.dimensions):
        out.shape[i] = shape[i]
    return 0


cdef object create_segments(ArrayMap created, uint32_t entry, uint64_t segment_number,
                            object asked):
    cdef dsm_array_geometry_shm geometry
    cdef uint32_t wait_ms = <uint32_t>(created.handle.lock_timeout * 1000)
    cdef dsm_call call = dsm_call_make(&created.cluster.space, wait_ms)
    cdef dsm_status status
    fill_geometry(&geometry, asked, segment_number)
    description = asked["description"].encode()
    cdef const char *text = description
    with nogil:
        status = dsm_array_create(&call, &geometry, text, &created.array)
    raise_for(status, &call, created.name)
    created.mapped = True
    created.array.entry = entry


cdef int complete_entry(ArrayMap map, uint32_t entry) except -1:
    # Waits without a timeout, because an incomplete entry would remain until this process exits.
    cdef dsm_call call
    cdef dsm_status status = DSM_LOCK_TIMEOUT
    while status == DSM_LOCK_TIMEOUT:
        call = dsm_call_make(&map.cluster.space, DSM_LOCK_SLICE_MS)
        with nogil:
            status = dsm_array_complete(&call, entry)
        if status == DSM_LOCK_TIMEOUT:
            handle_ready(map.handle)
    if status != DSM_OK:
        raise fault_error(status, &call.fault, map.name, 0)
    return 0


cdef int publish_entry(ArrayMap map, uint32_t entry, uint64_t segment_number) except -1:
    cdef TimedCall timed_call = TimedCall(map.handle)
    cdef dsm_status status
    while True:
        with nogil:
            status = dsm_array_publish(&timed_call.raw, entry, segment_number)
        if timed_call.done(status, map.name):
            return 0


def create_array(Handle handle, str name, asked, timeout=None):
    """Create a zero-filled array and return its mapping, or None if the name exists."""
    check_write(handle_ready(handle))
    cdef ArrayMap created = ArrayMap.make(handle, name)
    cdef TimedCall timed_call = TimedCall(handle, timeout)
    cdef dsm_status status
    cdef uint32_t entry = 0
    cdef uint64_t segment_number = 0
    encoded = name.encode()
    cdef const char *text = encoded
    cdef uint32_t length = <uint32_t>len(encoded)
    while True:
        with nogil:
            status = dsm_array_reserve_new(&timed_call.raw, text, length, &entry, &segment_number)
        if status == DSM_RETRY:
            return None
        if timed_call.done(status, name):
            break
        sleep(PAUSE_S)
    try:
        create_segments(created, entry, segment_number, asked)
        publish_entry(created, entry, segment_number)
    finally:
        complete_entry(created, entry)
    return created


def replace_array(ArrayMap old, asked, fill, timeout=None):
    """Replace the segments of `old` with new ones, which `fill(new mapping)` initializes.

    If `asked` is None, the array is removed instead. The call waits for the writers and readers of
    `old`, and excludes them until it is done.

    Returns:
        The new mapping, or False if the name no longer refers to `old`.
    """
    cdef ArrayMap created = ArrayMap.make(old.handle, old.name)
    cdef TimedCall timed_call = TimedCall(old.handle, timeout)
    cdef dsm_status status
    cdef uint64_t segment_number = 0, current = old.array.number
    cdef uint32_t entry = old.array.entry
    while True:
        with nogil:
            status = dsm_array_reserve(&timed_call.raw, entry, current, &segment_number)
        if status == DSM_RETRY:
            return False
        if timed_call.done(status, old.name):
            break
        sleep(PAUSE_S)
    block = None
    try:
        block = old.begin(0, old.data_bytes, True, timeout, excludes_only=True)
        if asked is not None:
            create_segments(created, entry, segment_number, asked)
            fill(created)
            created.replicate()
        publish_entry(old, entry, segment_number if asked is not None else 0)
    finally:
        try:
            complete_entry(old, entry)
        finally:
            if block is not None:
                block.cancel()
    return created if asked is not None else None


def array_names(Handle handle):
    """Return the names of all arrays."""
    cdef char text[64]
    cdef uint32_t length = 0, i
    handle_ready(handle)
    names = []
    for i in range(dsm_array_entries(handle.space)):
        if dsm_array_entry_name(handle.space, i, text, &length):
            names.append(text[:length].decode())
    return sorted(names)
