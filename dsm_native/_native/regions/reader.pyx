# Reads the objects of one region. region.pyx adds the calls that change them.
#
# The inlined fast read finds most small values, and the general read handles all other cases
# (csrc/object/fast_read.h, read.h). Values up to a page are copied and then validated. Longer
# values are pinned for the copy. A lookup takes no lock and never waits for a writer.
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.object cimport PyTypeObject
from dsm_native._native.free_threading cimport defer_counting, make_immortal
from dsm_native._native.values.codec cimport (
    CODEC_BYTES, CODEC_PICKLE, CODEC_PICKLE_BUFFERS, CODEC_TEXT, PyUnicode_DATA,
    decode_object, decode_plain, encode_ascii_key, has_view, strip_stamp,
)
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_NOT_FOUND, DSM_OBJECT_ALIGNED, DSM_OK, DSM_RETRY, DSM_TOO_MANY, dsm_call,
    dsm_call_make, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit, dsm_copy_out, dsm_fast_read,
    dsm_fast_read_codec, dsm_fast_read_find, dsm_fast_read_head, dsm_fast_read_object,
    dsm_fast_read_slot, dsm_fast_read_table, dsm_fast_read_valid, dsm_key, dsm_read,
    dsm_read_again, dsm_read_begin, dsm_read_copy, dsm_read_pin, dsm_read_unpin, dsm_read_value,
    dsm_region_length, dsm_space, dsm_status, uint16_t, uint32_t, uint64_t,
    uint8_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.replication.group cimport DSM_CODEC_ABSENT
from dsm_native._native.values.pickles cimport pickle_is_intact, unpickled
from dsm_native._native.values.record_codec cimport decode_record, is_record
from dsm_native._native.values.view cimport PinnedBuffer
from libc.string cimport memcpy

import warnings
from types import MethodDescriptorType

from dsm_native._native.parsing import parse_choice
from dsm_native.exceptions import KeyTypeError


cdef extern from "Python.h":
    void Py_SET_SIZE(object sized, Py_ssize_t size) noexcept
    object PyUnicode_New(Py_ssize_t length, Py_UCS4 largest)
    ctypedef struct PyMethodDef
    ctypedef struct PyMethodDescrObject:
        PyMethodDef *d_method
    object PyDescr_NewMethod(PyTypeObject *owner, PyMethodDef *method)


class Missing:
    """The marker of an absent value. It stays a singleton when it is pickled."""

    def __reduce__(self):
        return missing, ()


cdef object MISSING = Missing()
make_immortal(MISSING)
cdef str NO_PIN = ("view() returns a copy: this process has 131,072 views, or shared memory is "
                   "full; release unused views, or store fewer and larger values")
LEVELS = ("strong", "sequential", "causal", "eventual")


cdef int level_of(object consistency) except -1:
    # The number of a level (csrc/replica/group.h).
    if consistency not in LEVELS:
        consistency = parse_choice("consistency", consistency, LEVELS)
    return LEVELS.index(consistency)


def missing():
    """Return the sentinel that `fetch` gives for an absent key."""
    return MISSING


def adopt_native_methods(owner, *names):
    """Redeclare inherited native methods on a Python subclass, which makes their calls faster.

    The interpreter calls a native method directly only if the object's exact type declares it.
    """
    if not isinstance(owner, type):
        raise TypeError(f"cannot adopt methods for {owner!r}: it is no class")
    for name in names:
        method = getattr(owner, name)
        if type(method) is not MethodDescriptorType or not issubclass(owner, method.__objclass__):
            raise TypeError(f"cannot adopt {owner.__name__}.{name}: no inherited native method")
        adopted = PyDescr_NewMethod(<PyTypeObject *>owner, (<PyMethodDescrObject *>method).d_method)
        setattr(owner, name, adopted)


cdef struct FastRead:
    dsm_key key
    dsm_fast_read found
    unsigned char scratch[8]


cdef inline void cut_stamp(object fresh, uint64_t length, uint64_t *version) noexcept:
    # Shortens a new, unshared bytes object to remove its timestamp without a second copy.
    memcpy(version, PyBytes_AS_STRING(fresh) + length, sizeof(uint64_t))
    PyBytes_AS_STRING(fresh)[length] = 0
    Py_SET_SIZE(fresh, <Py_ssize_t>length)


cdef inline object decode_builtin(uint8_t codec, const unsigned char *text, uint64_t length,
                                  uint32_t stamp_bytes):
    # A scalar or a pickle; NotImplemented if the value needs `RegionReader.decode`. A replica's
    # pickles go that way too, because its `decode` may refuse them.
    if codec == CODEC_PICKLE and stamp_bytes == 0:
        if is_record(text, length):
            return decode_record(text, length)
        return unpickled(text[:length], None)
    return decode_plain(codec, text, length)


cdef inline bint is_ascii(const unsigned char *text, uint64_t length) noexcept:
    cdef unsigned char bits = 0
    cdef uint64_t i
    for i in range(length):  # the compiler vectorizes this
        bits |= text[i]
    return bits < 128


cdef inline object create_target(uint8_t codec, Py_ssize_t length, uint32_t stamp_bytes,
                                 void **target):
    # An object to copy a long value into. Bytes and ASCII text need no second copy.
    if codec == CODEC_BYTES:
        result = PyBytes_FromStringAndSize(NULL, length)
        target[0] = PyBytes_AS_STRING(result)
    elif codec == CODEC_TEXT and stamp_bytes == 0:
        result = PyUnicode_New(length, 127)
        target[0] = PyUnicode_DATA(result)
    else:
        result = PyByteArray_FromStringAndSize(NULL, length)
        target[0] = PyByteArray_AS_STRING(result)
    return result


cdef object decode_fast_read(const dsm_space *space, const dsm_key *encoded,
                             dsm_fast_read *found, uint32_t stamp_bytes, uint64_t *version):
    cdef unsigned char scratch[SMALL_BYTES]
    cdef uint64_t length = found.value_bytes
    cdef uint8_t codec = dsm_fast_read_codec(found)
    dsm_copy_out(scratch, found.value, found.value_bytes)
    if not dsm_fast_read_valid(space, encoded, found, scratch):
        return MISSING
    if stamp_bytes and codec < DSM_CODEC_ABSENT:
        codec = strip_stamp(codec, scratch, &length, version)
    result = decode_builtin(codec, scratch, length, stamp_bytes)
    return MISSING if result is NotImplemented else result


cdef inline object copy_fast_read(const dsm_space *space, const dsm_key *encoded,
                                  dsm_fast_read *found, uint32_t stamp_bytes, uint64_t *version):
    # The validated value, or MISSING if the general read is needed.
    cdef uint64_t length = found.value_bytes
    version[0] = found.version
    if dsm_fast_read_codec(found) != CODEC_BYTES or length <= stamp_bytes:
        return decode_fast_read(space, encoded, found, stamp_bytes, version)
    cdef object result = PyBytes_FromStringAndSize(NULL, found.value_bytes)
    dsm_copy_out(PyBytes_AS_STRING(result), found.value, found.value_bytes)
    if not dsm_fast_read_valid(space, encoded, found, PyBytes_AS_STRING(result)):
        return MISSING
    if stamp_bytes:
        cut_stamp(result, length - stamp_bytes, version)
    return result


cdef inline object fast_read(const dsm_space *space, const dsm_key *encoded, uint32_t stamp_bytes,
                             uint64_t *version):
    cdef dsm_fast_read found
    if not dsm_fast_read_find(space, encoded, &found):
        return MISSING
    return copy_fast_read(space, encoded, &found, stamp_bytes, version)


cdef class RegionReader:
    """Reads of one region's objects. See `dsm_native.Region`."""

    def __cinit__(self, Handle handle, str name, uint16_t index, uint32_t replicas,
                  bint allow_pickle):
        self.handle = handle
        self.name = name
        self.index = index
        self.replication_factor = replicas
        self.allow_pickle = allow_pickle
        defer_counting(self)

    @property
    def _handle(self):
        return self.handle

    @property
    def _index(self):
        return self.index

    @property
    def _number(self):
        """The region's index in its cluster, which also identifies its key locks."""
        return self.index

    cdef object fetch_large(self, dsm_call *call, dsm_read *found, dsm_status *outcome,
                            uint64_t *version):
        # Pinned and copied; MISSING and the status if there is no value.
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef uint64_t length = found.header.value_bytes
        cdef void *target
        cdef dsm_status status = dsm_read_pin(call, found)
        outcome[0] = status
        if status == DSM_RETRY or status == DSM_CORRUPT:
            return MISSING
        # A full pin table is no error here: the copy is then validated as a small one is.
        try:
            result = create_target(found.header.codec, length, self.stamp_bytes, &target)
        except MemoryError:
            dsm_read_unpin(&cluster.space, found)
            raise
        if is_long_work(length):
            dsm_cluster_enter(cluster)
            with nogil:
                status = dsm_read_copy(call, found, target)
                dsm_read_unpin(&cluster.space, found)
                dsm_cluster_exit(cluster)
        else:
            status = dsm_read_copy(call, found, target)
            dsm_read_unpin(&cluster.space, found)
        outcome[0] = status
        if status != DSM_OK:
            return MISSING
        if type(result) is bytes:
            if self.stamp_bytes:
                cut_stamp(result, length - self.stamp_bytes, version)
            return result
        if type(result) is str:
            if is_ascii(<unsigned char *>target, length):
                return result
            return decode_plain(CODEC_TEXT, <unsigned char *>target, length)
        return self.decode_copy(found, result, version)

    cdef object decode_copy(self, dsm_read *found, bytearray copy, uint64_t *version):
        cdef uint8_t codec = found.header.codec
        cdef uint64_t length = found.header.value_bytes
        cdef unsigned char *text = <unsigned char *><char *>copy
        cdef object result
        if self.stamp_bytes:
            codec = strip_stamp(codec, text, &length, version)
            del copy[length:]  # shrinks in place, without copying
            text = <unsigned char *><char *>copy
        result = decode_plain(codec, text, length)
        return self.decode(codec, copy) if result is NotImplemented else result

    cdef object decode(self, uint8_t codec, object buffer):
        return decode_object(codec, buffer)

    cdef object fetch(self, const dsm_key *encoded, object key, uint64_t *version):
        # The value, or MISSING if the key is absent.
        cdef object value = fast_read(self.handle.space, encoded, self.stamp_bytes, version)
        if value is not MISSING:
            return value
        return self.fetch_long(encoded, key, version)

    cdef object fetch_small(self, dsm_call *call, dsm_read *found, dsm_status *outcome,
                            uint64_t *version):
        # Copied and validated; MISSING and the status if there is no value.
        cdef unsigned char buffer[SMALL_BYTES]
        cdef object result
        cdef uint8_t codec = found.header.codec
        cdef uint64_t length = found.header.value_bytes
        if codec == CODEC_BYTES and self.stamp_bytes == 0:
            result = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>found.header.value_bytes)
            outcome[0] = dsm_read_copy(call, found, PyBytes_AS_STRING(result))
            return result if outcome[0] == DSM_OK else MISSING
        outcome[0] = dsm_read_copy(call, found, buffer)
        if outcome[0] != DSM_OK:
            return MISSING
        if self.stamp_bytes:
            codec = strip_stamp(codec, buffer, &length, version)
        result = decode_builtin(codec, buffer, length, self.stamp_bytes)
        if result is NotImplemented:
            result = self.decode(codec, bytearray((<char *>buffer)[:length]))
        return result

    cdef object fetch_long(self, const dsm_key *encoded, object key, uint64_t *version):
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_read found
        cdef dsm_status status = DSM_RETRY
        cdef object result
        while True:
            if self.handle.cluster == NULL:  # closed by another thread while the GIL was released
                self.handle.refuse()
            if status == DSM_CORRUPT:
                status = dsm_read_again(&call, encoded, &found)
            else:
                status = dsm_read_begin(&call, encoded, &found)
            if status == DSM_NOT_FOUND:
                return MISSING
            if status != DSM_OK:
                raise fault_error(status, &call.fault, key, 0)
            version[0] = found.header.version
            if found.header.value_bytes > SMALL_BYTES:
                result = self.fetch_large(&call, &found, &status, version)
            else:
                result = self.fetch_small(&call, &found, &status, version)
            if status == DSM_OK:
                return result
            if status != DSM_RETRY and status != DSM_CORRUPT:
                raise fault_error(status, &call.fault, key, 0)

    def get(self, key, default=None, *, consistency=None):
        """Return a private copy of a key's value. This never waits for a writer.

        The value is that of the latest completed put, or of a concurrent one.

        Args:
            key: The key to read.
            default: The result if the key is absent.
            consistency: Validated, but every read of a strong region is strong.

        Returns:
            The value, or `default`.

        Raises:
            KeyTypeError: If the key's type is not supported.
            CorruptError: If the object is corrupt.
            ClosedError: If the cluster is closed.
        """
        if consistency is not None:
            level_of(consistency)
        region_ready(self)
        return self.look_up(key, default)

    cdef object look_up(self, object key, object default):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef uint64_t version
        cdef object value
        if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
            _keep = encode_own_sought_key(self, key, scratch, &encoded)
        value = fast_read(self.handle.space, &encoded, self.stamp_bytes, &version)
        if value is not MISSING:
            return value
        value = self.fetch_long(&encoded, key, &version)
        return default if value is MISSING else value

    def get_versioned(self, key, *, consistency=None):
        """Read a key's value and version atomically.

        Args:
            key: The key to read.
            consistency: Validated, but every read of a strong region is strong.

        Returns:
            The value and its version.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef uint64_t version = 0
        if consistency is not None:
            level_of(consistency)
        region_ready(self)
        _keep = encode_own_sought_key(self, key, scratch, &encoded)
        value = self.fetch(&encoded, key, &version)
        if value is MISSING:
            raise fault_error(DSM_NOT_FOUND, NULL, key, 0)
        return value, version

    def __getitem__(self, key):
        region_ready(self)
        return self.item(key)

    cdef object item(self, object key):
        value = self.look_up(key, MISSING)
        if value is MISSING:
            raise fault_error(DSM_NOT_FOUND, NULL, key, 0)
        return value

    def __contains__(self, key):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        cdef dsm_status status
        region_ready(self)
        if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
            try:
                _keep = encode_own_sought_key(self, key, scratch, &encoded)
            except KeyTypeError:
                return False
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        status = dsm_read_begin(&call, &encoded, &found)
        if status != DSM_OK and status != DSM_NOT_FOUND:
            raise fault_error(status, &call.fault, key, 0)
        return status == DSM_OK

    def __len__(self):
        region_ready(self)
        cdef uint64_t length = 0
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_region_length(&call, self.index, &length), &call, self.name)
        return <Py_ssize_t>length

    def get_many(self, keys, default=None, *, consistency=None):
        """Read several keys, overlapping their memory accesses. Each read is atomic by itself.

        Args:
            keys: Any iterable of keys.
            default: The result for an absent key.
            consistency: Validated, but every read of a strong region is strong.

        Returns:
            A list of the values, in the order of the keys.
        """
        cdef list asked = list(keys)
        cdef Py_ssize_t count = len(asked), first
        cdef list result = [default] * count
        if consistency is not None:
            level_of(consistency)
        for first in range(0, count, BATCH):
            self.get_batch(asked, result, first, min(count - first, <Py_ssize_t>BATCH))
        return result

    cdef int get_batch(self, list asked, list result, Py_ssize_t first,
                       Py_ssize_t count) except -1:
        # Each step is taken for all keys, so that their misses overlap.
        cdef FastRead encoded[BATCH]
        cdef const dsm_space *space
        cdef Py_ssize_t i
        cdef uint64_t version
        cdef list keep = []
        cdef object value
        region_ready(self)
        space = self.handle.space
        for i in range(count):
            if not encode_ascii_key(asked[first + i], space, self.index, &encoded[i].key):
                keep.append(encode_own_sought_key(self, asked[first + i], encoded[i].scratch,
                                                  &encoded[i].key))
            dsm_fast_read_head(space, &encoded[i].key, &encoded[i].found)
        for i in range(count):
            dsm_fast_read_table(space, &encoded[i].key, &encoded[i].found)
        for i in range(count):
            dsm_fast_read_slot(space, &encoded[i].key, &encoded[i].found)
        for i in range(count):
            value = MISSING
            if self.stamp_bytes:
                self.await_next_read()
            if self.handle.cluster == NULL:  # closed by another thread while the GIL was released
                self.handle.refuse()
            if dsm_fast_read_object(space, &encoded[i].key, &encoded[i].found):
                value = copy_fast_read(space, &encoded[i].key, &encoded[i].found, self.stamp_bytes,
                                       &version)
            if value is MISSING:
                value = self.fetch_long(&encoded[i].key, asked[first + i], &version)
            if value is not MISSING:
                result[first + i] = value
        return 0

    cdef int await_next_read(self) except -1:
        # Precedes each key of a call on many keys. A replica waits here while its state is torn.
        return 0

    cdef object view_of(self, uint8_t codec, object buffer):
        cdef const unsigned char[::1] window
        cdef uint64_t length, version
        if self.stamp_bytes:
            window = buffer
            length = <uint64_t>window.shape[0]
            codec = strip_stamp(codec, &window[0], &length, &version)
            buffer = memoryview(buffer)[:length]
        return memoryview(buffer) if codec == CODEC_BYTES else self.decode(codec, buffer)

    def view(self, key, *, consistency=None):
        """Return a key's value as a read-only view of shared memory, without copying it.

        The view stays valid and unchanged after an overwrite, a delete, `close` or the node's
        death. It pins the memory while any part of it is referenced. Values of up to 32 KiB are
        copied. So are views beyond the 131,072nd, with a `RuntimeWarning`. Unlike `get`, this does
        not verify the checksums of the buffers. A write that ignores the read-only flag, such as
        `np.add.at`, changes only the views of this process.

        Args:
            key: The key to read.
            consistency: Validated, but every read of a strong region is strong.

        Returns:
            A memoryview for `bytes`. An array, a data frame or another object that pickles with
            buffers uses the shared buffers. Any other value is returned as by `get`.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        if consistency is not None:
            level_of(consistency)
        return open_view(self, key, True)

    def _view_in_place(self, key):
        """Return a view of the stored bytes themselves, which the program must not get."""
        return open_view(self, key, False)

    # ---- listing ------------------------------------------------------------------------------

    def _prepare_listing(self):
        """Run before each batch of a listing. A replica waits here until it may be read."""

    def _keys_in_stripe(self, uint32_t stripe):
        """Return the keys of one stripe as a list that was true at one instant."""
        return list_stripe(self, stripe, False)

    def _stripe_keys(self, uint32_t stripe, bint encoded):
        """With `encoded`, each key is its kind and its bytes, which needs none of its classes."""
        return list_stripe(self, stripe, encoded)

    def __iter__(self):
        """Yield each key that is present throughout exactly once, without stopping writers."""
        return iterate_keys(self, None)

    def _iter_keys(self, prefix):
        """Iterate over the keys with a prefix, or over all keys if it is None."""
        return iterate_keys(self, prefix)

    def _iter_items(self):
        """Yield (key, value) pairs. Each value is read when its turn comes, so a key that was
        deleted since its stripe was listed is left out."""
        return iterate_items(self)


cdef object open_view(RegionReader region, object key, bint isolates):
    cdef dsm_key encoded
    cdef unsigned char scratch[8]
    cdef dsm_read found
    cdef dsm_status status
    cdef uint64_t version
    region_ready(region)
    if not encode_ascii_key(key, region.handle.space, region.index, &encoded):
        _keep = encode_own_sought_key(region, key, scratch, &encoded)
    cdef dsm_call call = dsm_call_make(region.handle.space, 0)
    status = DSM_RETRY
    while True:
        if status == DSM_CORRUPT:
            status = dsm_read_again(&call, &encoded, &found)
        else:
            status = dsm_read_begin(&call, &encoded, &found)
        if status != DSM_OK:
            raise fault_error(status, &call.fault, key, 0)
        if not has_view(found.header.codec):
            value = region.fetch_long(&encoded, key, &version)
            if value is MISSING:
                continue
            return value
        status = DSM_TOO_MANY
        if found.header.flags & DSM_OBJECT_ALIGNED and found.header.value_bytes > SMALL_BYTES:
            status = dsm_read_pin(&call, &found)
            if status == DSM_OK and found.header.codec == CODEC_PICKLE_BUFFERS:
                if not pickle_is_intact(dsm_read_value(&region.handle.cluster.space, &found),
                                        found.header.value_bytes):
                    dsm_read_unpin(&region.handle.cluster.space, &found)
                    status = DSM_CORRUPT
            if status == DSM_OK:
                pinned = PinnedBuffer.of(region.handle.cluster, &found)
                if isolates:
                    pinned.isolate()
                return region.view_of(found.header.codec, pinned)
        if status == DSM_TOO_MANY:
            copy = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>found.header.value_bytes)
            status = dsm_read_copy(&call, &found, PyBytes_AS_STRING(copy))
            if status == DSM_OK:
                if found.header.value_bytes > SMALL_BYTES:
                    warnings.warn(NO_PIN, RuntimeWarning)
                return region.view_of(found.header.codec, copy)
        if status != DSM_RETRY and status != DSM_CORRUPT:
            raise fault_error(status, &call.fault, key, 0)


include "listing.pxi"
