# Iterates over the keys of a region. reader.pyx includes this file.
#
# Keys are fetched in batches of whole stripes (csrc/object/scan.h). The first batch is small, for
# callers that want only one key, and each later one is larger. A stripe that has changed by the
# time its turn comes is listed again. Only large batches release the GIL (gil.pxd).
cimport cython
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from dsm_native._native.values.codec cimport decode_key, encode_key
from dsm_native._native.core cimport DSM_LOCK_TIMEOUT, dsm_key_hash
from dsm_native._native.waiting cimport TimedCall

from dsm_native._native.regions.prefixes import check_prefix


cdef extern from "object/scan.h" nogil:
    ctypedef struct dsm_scan_cursor:
        uint16_t region
        const dsm_key *prefix
        uint32_t stripe
        uint32_t end
    ctypedef struct dsm_scan_heading:
        uint64_t zero
        uint64_t stripe
    bint dsm_scan_is_recent(const dsm_space *space, uint16_t region,
                            const dsm_scan_heading *heading) noexcept
    dsm_status dsm_scan_next(dsm_call *call, dsm_scan_cursor *cursor, uint64_t objects,
                             uint8_t *buffer, uint64_t capacity, uint64_t *used) noexcept

cdef enum:
    FIRST_BATCH_OBJECTS = 8
    BATCH_GROWTH = 4
    HELD_GIL_OBJECTS = 32768  # larger batches release the GIL
    BATCH_OBJECTS_MAX = 1 << 19
    LISTED_KEY_BYTES = 32  # a guess, for the size of the buffer
    LISTING_BYTES_MAX = 1 << 20  # exceeded only for a stripe that needs more


@cython.final
@cython.internal
cdef class KeyListing:
    """A batch of encoded keys, a position among them, and the stripes that are left.

    One generator or call owns a listing, so threads never share it.
    """

    cdef RegionReader region
    cdef dsm_scan_cursor cursor
    cdef dsm_key prefix
    cdef object prefix_memory
    cdef uint64_t objects  # the size of the next batch
    cdef unsigned char *buffer
    cdef uint64_t capacity, used, at

    def __cinit__(self, RegionReader region, prefix):
        cdef unsigned char scratch[8]  # no prefix uses it
        handle_ready(region.handle)
        self.region = region
        self.cursor.region = region.index
        self.cursor.end = region.handle.stripes
        self.objects = FIRST_BATCH_OBJECTS
        if prefix is not None:
            prefix = check_prefix(prefix)
            handle_ready(region.handle)
            self.prefix_memory = prefix, encode_key(prefix, scratch, region.handle, region.index,
                                                    &self.prefix)
            self.cursor.prefix = &self.prefix

    def __dealloc__(self):
        PyMem_Free(self.buffer)

    cdef int reserve(self, uint64_t capacity) except -1:
        if capacity <= self.capacity:
            return 0
        cdef void *larger = PyMem_Realloc(self.buffer, capacity)
        if larger == NULL:
            raise MemoryError()
        self.buffer = <unsigned char *>larger
        self.capacity = capacity
        return 0

    cdef int fetch(self) except -1:
        # Replaces the batch. The new one may be empty even if stripes are left.
        cdef Handle handle = self.region.handle
        cdef TimedCall timed_call = None
        cdef dsm_call call
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        cdef uint64_t used = 0
        self.region._prepare_listing()
        self.reserve(min(self.objects * LISTED_KEY_BYTES + 4096, <uint64_t>LISTING_BYTES_MAX))
        if self.objects <= HELD_GIL_OBJECTS:
            handle_ready(handle)
            call = dsm_call_make(handle.space, 0)
            status = dsm_scan_next(&call, &self.cursor, self.objects, self.buffer, self.capacity,
                                   &used)
        while status != DSM_OK:
            if status == DSM_TOO_MANY:
                self.reserve(used * 2)
            elif timed_call is not None:
                timed_call.done(status, self.region.name)
            if timed_call is None:
                timed_call = TimedCall(handle)
            with nogil:
                status = dsm_scan_next(&timed_call.raw, &self.cursor, self.objects, self.buffer,
                                       self.capacity, &used)
        self.used, self.at = used, 0
        self.objects = min(self.objects * BATCH_GROWTH, <uint64_t>BATCH_OBJECTS_MAX)
        return 0

    cdef int start_stripe(self) except -1:
        # Skips a heading, or drops the rest of the batch if it is outdated.
        cdef const dsm_scan_heading *heading = <const dsm_scan_heading *>(self.buffer + self.at)
        cdef Handle handle = self.region.handle
        handle_ready(handle)
        if self.at == 0 or dsm_scan_is_recent(handle.space, self.cursor.region, heading):
            self.at += sizeof(dsm_scan_heading)
        else:
            self.cursor.stripe = <uint32_t>heading.stripe
            self.objects, self.used = FIRST_BATCH_OBJECTS, 0
        return 0

    cdef inline bint next_key(self, dsm_key *key) except -1:
        # Sets kind and bytes, but not region and hash. False after the last key.
        cdef uint64_t word = 0
        while word == 0:
            if self.at < self.used:
                word = (<uint64_t *>(self.buffer + self.at))[0]
                if word == 0:
                    self.start_stripe()
            elif self.cursor.stripe < self.cursor.end:
                self.fetch()
            else:
                return False
        key.kind = <uint8_t>(word >> 32)
        key.length = <uint32_t>word
        key.bytes = self.buffer + self.at + 8
        self.at += 8 + ((key.length + 7) & ~<uint64_t>7)
        return True

    cdef inline object read_item(self, dsm_key *encoded):
        # The listed key and its value, or None if it has been deleted.
        cdef RegionReader region = self.region
        cdef uint64_t version
        key = decode_key(encoded.kind, <const unsigned char *>encoded.bytes, encoded.length)
        handle_ready(region.handle)
        encoded.region = region.index
        encoded.hash = dsm_key_hash(region.handle.space, encoded.bytes, encoded.length,
                                    encoded.kind, region.index)
        value = region.fetch(encoded, key, &version)
        return None if value is MISSING else (key, value)


cdef list list_stripe(RegionReader region, uint32_t stripe, bint encoded):
    cdef KeyListing listing = KeyListing(region, None)
    cdef dsm_key key
    listing.cursor.stripe, listing.cursor.end = stripe, min(stripe + 1, listing.cursor.end)
    keys = []
    while listing.next_key(&key):
        if encoded:
            keys.append(bytes([key.kind]) + (<const char *>key.bytes)[:key.length])
        else:
            keys.append(decode_key(key.kind, <const unsigned char *>key.bytes, key.length))
    return keys


def iterate_keys(RegionReader region, prefix):
    cdef KeyListing listing = KeyListing(region, prefix)
    cdef dsm_key key
    while listing.next_key(&key):
        yield decode_key(key.kind, <const unsigned char *>key.bytes, key.length)


def iterate_items(RegionReader region):
    cdef KeyListing listing = KeyListing(region, None)
    cdef dsm_key key
    while listing.next_key(&key):
        item = listing.read_item(&key)
        if item is not None:
            yield item
