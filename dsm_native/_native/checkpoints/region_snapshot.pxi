# Part of checkpoint.pyx: `Region.snapshot`, which is a checkpoint of one region in private memory.
#
# The values are decoded after the snapshot has ended. Writers then save nothing any more, the next
# snapshot can start, and the code that unpickles a value may do anything.
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.checkpoints.frames cimport (
    dsm_frame, dsm_frame_bytes_padded, dsm_record, dsm_record_next,
)
from dsm_native._native.core cimport DSM_LOCK_TIMEOUT, dsm_key, dsm_os_process_state
from dsm_native._native.values.codec cimport decode_key, decode_object, decode_plain, encode_key

from dsm_native._native.regions.prefixes import check_prefix
from dsm_native.exceptions import NoReplicasAvailableError


cdef extern from "checkpoint/scan.h" nogil:
    enum:
        DSM_FRAME_OBJECTS
        DSM_CODEC_LOST
    dsm_status dsm_snapshot_begin_region(dsm_call *call, uint16_t region,
                                         uint64_t *number) noexcept
    void dsm_checkpoint_scan_init_region(const dsm_space *space, dsm_checkpoint_scan *scan,
                                         uint64_t number, uint16_t region, const dsm_key *prefix,
                                         uint64_t *gens) noexcept

cdef extern from *:  # Cython defines it for every version of Python
    dict create_presized_dict "__Pyx_PyDict_NewPresized"(Py_ssize_t count)

cdef enum:
    SNAPSHOT_BUFFER_BYTES = 8 << 20  # only the part that is filled takes memory


cdef int await_turn(Cut cut, str name, uint16_t region) except -1:
    # A running checkpoint may take minutes, so only a stopped one causes a timeout.
    cdef TimedCall timed_call = TimedCall(cut.handle)
    cdef dsm_call *call = &timed_call.raw
    cdef dsm_status status
    if cut.identify_thread() in holders:
        raise UsageError(
            f"cannot take a snapshot of region {name!r}: this thread is within a checkpoint or "
            "another snapshot; take it after that call has returned")
    while True:
        with nogil:
            status = dsm_snapshot_begin_region(call, region, &cut.number)
        if status == DSM_LOCK_TIMEOUT and call.fault.stripe < 0:
            if dsm_os_process_state(&call.fault.process) not in b"Tt":
                timed_call = TimedCall(cut.handle)
                call = &timed_call.raw
                time.sleep(BUSY_PAUSE_S)
                continue
            time.sleep(BUSY_PAUSE_S)
        if timed_call.done(status, name):
            return cut.note_taken()


cdef list copy_region(Cut cut, str name, uint16_t region, const dsm_key *prefix):
    # Returns the buffers that hold the region's objects.
    cdef list buffers = []
    await_turn(cut, name, region)
    while not cut.open(cut.arrays_sum):
        pass
    dsm_checkpoint_scan_init_region(&cut.cluster.space, cut.scan, cut.number, region, prefix,
                                    cut.gens)
    while not cut.done:
        buffers.append(FrameBuffer(SNAPSHOT_BUFFER_BYTES, 1))
        cut.fill(buffers[len(buffers) - 1])
        PyErr_CheckSignals()
    return buffers


@cython.final
@cython.internal
cdef class SnapshotDecoder:
    """Builds a dict from frames. A key that was written twice has the same value both times."""

    cdef dict items
    cdef bytearray large  # the value whose parts are being joined

    cdef inline int add(self, const dsm_record *record, const uint8_t *key, const uint8_t *data,
                        bytearray copy) except -1:
        name = decode_key(record.key_kind, key, record.key_bytes)
        value = decode_plain(record.codec, data, record.value_bytes)
        if value is NotImplemented:
            if record.codec == DSM_CODEC_LOST:
                raise NoReplicasAvailableError(
                    f"cannot take the snapshot: the value of {name!r} was lost with its last "
                    "replica; write or delete that key")
            if copy is None:
                copy = PyByteArray_FromStringAndSize(<char *>data, <Py_ssize_t>record.value_bytes)
            value = decode_object(record.codec, copy)
        self.items[name] = value
        return 0

    cdef int read_part(self, const dsm_frame *frame, const uint8_t *payload) except -1:
        cdef dsm_record record
        cdef const uint8_t *key
        cdef const uint8_t *data
        cdef uint64_t at = 0, start = frame.detail[0]
        dsm_record_next(payload, frame.bytes, False, &at, &record, &key, &data)
        if start == 0:
            self.large = PyByteArray_FromStringAndSize(NULL, <Py_ssize_t>record.value_bytes)
        cdef uint8_t *target = <uint8_t *>PyByteArray_AS_STRING(self.large)
        memcpy(target + start, data, frame.bytes - at)
        if start + frame.bytes - at == record.value_bytes:
            self.add(&record, key, target, self.large)
        return 0

    cdef int read_frames(self, FrameBuffer buffer) except -1:
        cdef const dsm_frame *frame
        cdef const uint8_t *payload
        cdef const uint8_t *key
        cdef const uint8_t *data
        cdef dsm_record record
        cdef uint64_t offset = 0, at
        while offset < buffer.frames.used:
            frame = <const dsm_frame *>(buffer.frames.bytes + offset)
            payload, at = <const uint8_t *>(frame + 1), 0
            offset += dsm_frame_bytes_padded(frame.bytes)
            if frame.kind != DSM_FRAME_OBJECTS:
                self.read_part(frame, payload)
                continue
            while dsm_record_next(payload, frame.bytes, True, &at, &record, &key, &data):
                self.add(&record, key, data, None)
        return PyErr_CheckSignals()


def take_snapshot(Handle handle, str name, uint16_t region, prefix):
    """Return the items of a strong region at one instant. See `Region.snapshot`."""
    cdef dsm_key encoded
    cdef unsigned char scratch[8]
    cdef Cut cut = Cut(handle)
    cdef SnapshotDecoder decoder = SnapshotDecoder()
    if prefix is not None:
        prefix = check_prefix(prefix)
        handle_ready(handle)
        _keep = encode_key(prefix, scratch, handle, region, &encoded)
    cut.subject = f"snapshot of region {name!r}"
    try:
        buffers = copy_region(cut, name, region, NULL if prefix is None else &encoded)
    finally:
        cut.end_scan()
    decoder.items = create_presized_dict(<Py_ssize_t>cut.scan.objects)
    buffers.reverse()
    while buffers:  # each one is freed as soon as it is decoded
        decoder.read_frames(buffers.pop())
    return decoder.items
