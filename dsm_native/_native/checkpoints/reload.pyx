# Loads the objects of a checkpoint into a cluster, one stripe at a time and without the GIL.
cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING
from dsm_native._native.values.codec cimport decode_key, decode_value, fill_key
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_OK, DSM_REGIONS_MAX, dsm_call, dsm_key, dsm_key_hash, dsm_key_stripe,
    dsm_part, dsm_space, dsm_status, uint16_t, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.faults cimport fault_text, raise_for
from dsm_native._native.checkpoints.frames cimport dsm_mark, dsm_record, dsm_record_next
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call
from libc.stdint cimport int64_t
from libc.stdlib cimport calloc, free
from libcpp cimport bool as cbool

from dsm_native.exceptions import CorruptError


cdef extern from "checkpoint/reload.h" nogil:
    const uint32_t DSM_RELOAD_SKIPPED
    ctypedef struct dsm_value_source:
        cbool (*next)(void *context, dsm_part *out) noexcept nogil
        void *context
    ctypedef struct dsm_reload_cache:
        cbool backed
    ctypedef struct dsm_reload:
        dsm_reload_cache **caches
        const dsm_value_source *source
        uint32_t stripe
        const uint32_t *replicas
        const dsm_mark *marks
        uint64_t mark_count
        const dsm_mark *gone
        uint64_t gone_count
        bint lost_only
        bint absent_only
        bint is_full
        uint64_t objects
        uint64_t value_bytes
    dsm_status dsm_reload_objects(dsm_call *call, dsm_reload *reload, const uint8_t *payload,
                                  uint64_t bytes) noexcept
    dsm_status dsm_reload_object(dsm_call *call, dsm_reload *reload, const dsm_record *record,
                                 const uint8_t *key, const uint8_t *value) noexcept
    dsm_status dsm_reload_cache_open(dsm_call *call, uint32_t region, uint32_t replicas,
                                     cbool evictable, int64_t shift,
                                     dsm_reload_cache *out) noexcept
    dsm_status dsm_reload_losses(dsm_call *call, uint32_t stripe, uint64_t count) noexcept
    dsm_status dsm_reload_gen(dsm_call *call, uint32_t stripe, uint64_t gen) noexcept


SKIPPED = DSM_RELOAD_SKIPPED  # in place of a region's replication factor: skip its objects


def place_of(key, uint16_t region, uint64_t seed, uint32_t stripes):
    """Return a key's (stripe, hash, kind, encoded bytes) for this seed and number of stripes."""
    cdef dsm_space space
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    space.hash_seed = seed
    space.stripe_count = stripes
    space.stripe_shift = 64 - (stripes.bit_length() - 1)
    _keep = fill_key(key, scratch, &encoded)
    encoded.hash = dsm_key_hash(&space, encoded.bytes, encoded.length, encoded.kind, region)
    return (dsm_key_stripe(&space, encoded.hash), encoded.hash, encoded.kind,
            (<const char *>encoded.bytes)[:encoded.length])


def seed_of(Handle handle):
    """Return the cluster's hash seed."""
    handle_ready(handle)
    return handle.space.hash_seed


def key_of(uint8_t kind, bytes encoded):
    """Decode a key."""
    return decode_key(kind, <const unsigned char *>PyBytes_AS_STRING(encoded), len(encoded))


def value_of(uint8_t codec, bytearray encoded):
    """Decode a value, which may reference `encoded`. This unpickles if the codec requires it."""
    return decode_value(codec, encoded)


@cython.internal
cdef class PartFeed:
    # Passes the buffers of an iterator to the core, and retains an exception for the caller.
    cdef object parts, error
    cdef const unsigned char[::1] current


cdef cbool next_part(void *context, dsm_part *out) noexcept with gil:
    cdef PartFeed feed = <PartFeed>context
    try:
        feed.current = next(feed.parts, None)
        if feed.current is None:
            return False
        out[0] = dsm_part(&feed.current[0], feed.current.shape[0])
        return True
    except BaseException as error:
        feed.error = error
        return False


cdef class Reloader:
    """Loads checkpoint records into a cluster, which is a new one by default.

    `refused` is true if the cluster, rather than the record, caused the latest error.

    Args:
        replicas: The replication factor of each region by index, or 0 if there is no such region.
        lost_only: Restore only the objects that a running cluster has lost.
        absent_only: Restore only keys that are absent from a running cluster, with new versions.
    """

    cdef Handle handle
    cdef uint32_t replicas[DSM_REGIONS_MAX]
    cdef readonly uint64_t objects
    cdef readonly uint64_t value_bytes
    cdef readonly bint refused
    cdef bint lost_only, absent_only, is_full
    cdef dsm_reload_cache **caches

    def __cinit__(self, Handle handle, replicas, bint lost_only=False, bint absent_only=False):
        handle_ready(handle)
        self.handle = handle
        self.lost_only, self.absent_only = lost_only, absent_only
        for index, count in enumerate(replicas):
            if index >= DSM_REGIONS_MAX:
                raise CorruptError(f"invalid number of regions: {len(replicas)}")
            self.replicas[index] = count

    def __dealloc__(self):
        cdef uint32_t region
        if self.caches != NULL:
            for region in range(DSM_REGIONS_MAX):
                free(self.caches[region])
        free(self.caches)

    def add_cache(self, uint16_t region, bint evictable, bint backed, double shift):
        """Load a region's objects as working entries of a cache whose clock has this shift."""
        cdef Call call = Call(self.handle)
        if self.caches == NULL:
            self.caches = <dsm_reload_cache **>calloc(DSM_REGIONS_MAX, sizeof(void *))
        if self.caches != NULL and self.caches[region] == NULL:
            self.caches[region] = <dsm_reload_cache *>calloc(1, sizeof(dsm_reload_cache))
        if self.caches == NULL or self.caches[region] == NULL:
            raise MemoryError
        self.caches[region].backed = backed
        call.check(dsm_reload_cache_open(&call.raw, region, self.replicas[region], evictable,
                                         <int64_t>(shift * 1e9), self.caches[region]), "restore")

    cdef bint prepare(self, dsm_reload *reload, uint64_t stripe, object marks) except -1:
        # Returns False if the marks exclude every object.
        cdef unsigned char[::1] view
        if stripe >= self.handle.space.stripe_count:
            raise CorruptError(
                f"stripe {stripe} is out of range for {self.handle.space.stripe_count} stripes"
            )
        reload.stripe = <uint32_t>stripe
        reload.replicas = self.replicas
        reload.lost_only, reload.absent_only = self.lost_only, self.absent_only
        reload.is_full = self.is_full
        reload.objects = reload.value_bytes = 0
        reload.source = NULL
        reload.marks = NULL
        reload.mark_count = 0
        reload.gone_count = 0
        reload.caches = self.caches
        live, gone = marks or (None, None)
        if live:
            view = live
            reload.marks = <const dsm_mark *>&view[0]
            reload.mark_count = len(live) // sizeof(dsm_mark)
        if gone:
            view = gone
            reload.gone = <const dsm_mark *>&view[0]
            reload.gone_count = len(gone) // sizeof(dsm_mark)
        return live is None or reload.mark_count > 0

    cdef finish(self, dsm_status status, dsm_call *call, dsm_reload *reload):
        self.is_full = reload.is_full
        self.objects += reload.objects
        self.value_bytes += reload.value_bytes
        self.refused = status != DSM_OK and (status != DSM_CORRUPT or call.fault.node >= 0)
        if status == DSM_CORRUPT and call.fault.node < 0:
            raise CorruptError(fault_text(&call.fault))
        raise_for(status, call, "restore")

    def put(self, uint64_t stripe, payload, marks=None):
        """Load the records of verified OBJECTS payloads that the `LiveObjects` admit."""
        cdef Call call = Call(self.handle)
        cdef dsm_reload reload
        cdef dsm_status status
        cdef Py_buffer buffer
        if not self.prepare(&reload, stripe, marks):
            return
        PyObject_GetBuffer(payload, &buffer, PyBUF_SIMPLE)
        with nogil:
            status = dsm_reload_objects(&call.raw, &reload, <const uint8_t *>buffer.buf,
                                        <uint64_t>buffer.len)
        PyBuffer_Release(&buffer)
        self.finish(status, &call.raw, &reload)

    def put_value(self, uint64_t stripe, head, value, marks=None):
        """Load one large object. `head` is a payload that starts with its record and key."""
        cdef Call call = Call(self.handle)
        cdef dsm_reload reload
        cdef dsm_status status
        cdef Py_buffer buffer, bytes
        cdef dsm_record record
        cdef const uint8_t *key = NULL
        cdef const uint8_t *rest = NULL
        cdef uint64_t at = 0
        if not self.prepare(&reload, stripe, marks):
            return
        PyObject_GetBuffer(head, &buffer, PyBUF_SIMPLE)
        PyObject_GetBuffer(value, &bytes, PyBUF_SIMPLE)
        try:
            if (not dsm_record_next(<const uint8_t *>buffer.buf, <uint64_t>buffer.len, False, &at,
                                    &record, &key, &rest)
                    or record.value_bytes != <uint64_t>bytes.len):
                raise CorruptError("the record of a large value does not match its parts")
            with nogil:
                status = dsm_reload_object(&call.raw, &reload, &record, key,
                                           <const uint8_t *>bytes.buf)
        finally:
            PyBuffer_Release(&buffer)
            PyBuffer_Release(&bytes)
        self.finish(status, &call.raw, &reload)

    def put_parts(self, uint64_t stripe, const unsigned char[::1] head, parts, marks=None):
        """Load one large object into a new cluster, straight from an iterator over its bytes.

        Nothing is stored if the iterator ends early. It is not advanced for an unneeded object.
        """
        cdef Call call = Call(self.handle)
        cdef PartFeed feed = PartFeed()
        cdef dsm_value_source source = dsm_value_source(next_part, <void *>feed)
        cdef dsm_reload reload
        cdef dsm_status status
        cdef dsm_record record
        cdef const uint8_t *key = NULL
        cdef const uint8_t *rest = NULL
        cdef uint64_t at = 0
        assert not (self.lost_only or self.absent_only)
        if not self.prepare(&reload, stripe, marks):
            return
        if not dsm_record_next(&head[0], head.shape[0], False, &at, &record, &key, &rest):
            raise CorruptError("a part of a large value has no record")
        feed.parts = parts
        reload.source = &source
        with nogil:
            status = dsm_reload_object(&call.raw, &reload, &record, key, NULL)
        if feed.error is not None:
            raise feed.error
        self.finish(status, &call.raw, &reload)

    def mark_losses(self, uint32_t stripe, uint64_t unnamed):
        """Record that a stripe had losses, of which `unnamed` were lost with their keys."""
        cdef Call call = Call(self.handle)
        cdef dsm_status status
        with nogil:
            status = dsm_reload_losses(&call.raw, stripe, unnamed)
        call.check(status, "restore")

    def raise_generations(self, generations):
        """Raise the stripes' generations, so that no key is given a version that it had before."""
        cdef Call call = Call(self.handle)
        cdef dsm_status status = DSM_OK
        cdef bytes held = bytes(generations)
        cdef const uint64_t *gens = <const uint64_t *>PyBytes_AS_STRING(held)
        cdef uint32_t stripe, count = self.handle.space.stripe_count
        if len(held) != 8 * <size_t>count:
            raise CorruptError(f"{len(held)} bytes of generations for {count} stripes")
        with nogil:
            for stripe in range(count):
                if gens[stripe] >> 43:
                    status = DSM_CORRUPT
                else:
                    status = dsm_reload_gen(&call.raw, stripe, gens[stripe])
                if status != DSM_OK:
                    break
        if status == DSM_CORRUPT and call.raw.fault.what == NULL:
            raise CorruptError(f"stripe {stripe} has the invalid generation {gens[stripe]}")
        call.check(status, "restore")
