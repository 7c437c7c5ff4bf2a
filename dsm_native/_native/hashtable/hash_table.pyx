# The calls of `HashTable`, whose life and pickling are in _values/tables/.
#
# Any thread may call them. No lock of the table is held while Python code runs, so a signal handler
# may use the table too.
cimport cython
from cpython.buffer cimport (
    PyBUF_SIMPLE, PyBUF_STRIDES, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer,
)
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals
from cpython.object cimport Py_TYPE
from cpython.pycapsule cimport PyCapsule_GetPointer
from cpython.ref cimport PyObject
from dsm_native._native.core cimport (
    DSM_KEY_KINDS, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_OK, DSM_OVERFLOW, DSM_RETRY,
    DSM_STORE_FULL, DSM_VERSION_CONFLICT, dsm_fault, dsm_key, dsm_os_random_u64, dsm_status,
    cbool, int32_t, int64_t, uint8_t, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, no_fault
from dsm_native._native.values.codec cimport fill_key
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy, memset, strcmp, strncmp

import os

from dsm_native._native.hashtable.conversions import (
    convert_number, is_arrow, is_single_value, join_chunks, prepare_batch, refuse_column,
    refuse_item,
)
from dsm_native.exceptions import (
    CorruptError, CounterOverflowError, DSMError, KeyNotFoundError, KeyTooLongError, KeyTypeError,
    StoreFullError, UsageError,
)

include "declarations.pxi"
include "columns.pxi"
include "arrow_columns.pxi"

HEADER_BYTES = DSM_HT_FIRST_BYTES

cdef enum:
    QUICK_KEYS_MAX = 4096  # a larger batch releases the GIL at once (gil.pxd)


cdef object explain_failure(dsm_status status):
    cdef dsm_fault fault = no_fault()
    if status == DSM_STORE_FULL:
        return StoreFullError(
            "a HashTable cannot grow: the memory of this machine or container is used up, or a "
            "limit of `ulimit -v` or `ulimit -f` is reached; delete keys, or raise that limit")
    return fault_error(status, &fault, "HashTable", 0)


cdef inline bint is_unfinished(dsm_status status) except -1:
    if status == DSM_RETRY or status == DSM_LOCK_TIMEOUT:
        PyErr_CheckSignals()
        return True
    return False


cdef object replace_paths(object name):
    if isinstance(name, tuple):
        return tuple([replace_paths(part) for part in name])
    return os.fspath(name) if isinstance(name, os.PathLike) else name


cdef bytes encode_once(object name):
    cdef unsigned char scratch[8]
    cdef dsm_key key
    if type(name) is not str and type(name) is not int:
        name = replace_paths(name)
    keep = fill_key(name, scratch, &key)  # no-cython-lint
    if key.length >= DSM_HT_KEY_BYTES_MAX:
        raise KeyTooLongError("`once` takes at most 1 GiB; use a digest of it. Nothing was changed")
    return bytes((key.kind & <uint8_t>DSM_KEY_KINDS,)) + (<const char *>key.bytes)[:key.length]


cdef void *find_data(object array) except? NULL:
    cdef Py_buffer view
    PyObject_GetBuffer(array, &view, PyBUF_SIMPLE)
    PyBuffer_Release(&view)
    return view.buf


@cython.final
cdef class TableMemory:
    """This process's mappings of a table's file. `owner` keeps the descriptor open."""

    cdef dsm_ht raw
    cdef object owner

    def __cinit__(self, int descriptor, owner):
        cdef dsm_os_segment file
        cdef dsm_status status = dsm_os_growing_file_adopt(descriptor, &file)
        self.owner = owner
        if status == DSM_OK:
            status = dsm_ht_open(&self.raw, &file)
        if status != DSM_OK:
            raise explain_failure(status)

    def __dealloc__(self):
        dsm_ht_close(&self.raw)

    def count_bytes(self):
        """Return the table's memory."""
        return self.raw.shared.backed

    def create(self, str key_type not None, str value_type not None):
        """Initialize a new file."""
        cdef dsm_ht_key_type kind = DSM_HT_STRING
        if key_type in ("int64", "uint64"):
            kind = DSM_HT_INT64 if key_type == "int64" else DSM_HT_UINT64
        cdef dsm_status status = dsm_ht_create(
            &self.raw, kind, value_type == "float64", dsm_os_random_u64())
        if status != DSM_OK:
            raise explain_failure(status)


@cython.final
cdef class ListedColumn:
    """A writable buffer that owns one column of a listing."""

    cdef void *data
    cdef Py_ssize_t length

    def __dealloc__(self):
        free(self.data)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.data, self.length, 0, flags)


cdef ListedColumn adopt_column(void **data, uint64_t length):
    cdef ListedColumn column = ListedColumn.__new__(ListedColumn)
    column.data, column.length = data[0], length
    data[0] = NULL
    return column


cdef class TableCalls:
    """The calls of a `HashTable` that run in the core."""

    cdef TableMemory memory
    cdef Type key_kind, value_kind
    cdef readonly bint _is_read_only

    def _attach(self, TableMemory memory not None, str key_type, str value_type, bint is_read_only):
        """Set the table of this handle, once."""
        if self.memory is not None:
            raise UsageError("cannot initialize a HashTable twice; create another one")
        self.key_kind = <Type>TYPE_NAMES.index(key_type)
        self.value_kind = <Type>TYPE_NAMES.index(value_type)
        self.memory, self._is_read_only = memory, is_read_only

    cdef inline dsm_ht *find_table(self, bint will_change) except NULL:
        if self.memory is None:
            raise UsageError("cannot use a HashTable whose __init__ has not run")
        if will_change and self._is_read_only:
            raise UsageError(
                "cannot change this HashTable: it is a read-only copy from a pickle, so the "
                "original would miss the write; pass the table to a pool of dsm_native or to a "
                "Process, or use copy() for a separate table")
        return &self.memory.raw

    cdef object explain_batch_failure(self, dsm_status status, const dsm_ht_batch *batch, once):
        cdef const dsm_ht_request *request = &batch.request
        if status == DSM_VERSION_CONFLICT:
            return UsageError(
                f"cannot repeat the call with once={once!r}: an earlier call on this HashTable "
                "had that `once` and another batch; give each batch its own, such as (path, part). "
                "Nothing was changed")
        if status == DSM_OVERFLOW:
            key = decode_key(
                self.key_kind, request.keys + dsm_ht_batch_find_failed(batch), request.strings)
            error = CounterOverflowError(
                f"cannot add to the key {key!r:.100} of a HashTable: the sum would leave the range "
                "of int64; use a table of float64")
        else:
            error = explain_failure(status)
        if batch.has_changed:
            error.outcome = "partial"
            error.add_note("A part of the batch has been applied.")
        return error

    cdef inline int run(self, dsm_ht_batch *batch, const Column *keys, object once) except -1:
        # The caller has set the operation, the values and the outputs.
        cdef dsm_ht_operation operation = batch.request.operation
        cdef dsm_ht *table = self.find_table(operation not in (DSM_HT_GET, DSM_HT_CONTAINS))
        cdef dsm_status status = DSM_RETRY
        batch.request.count, batch.request.keys = keys.count, keys.words
        batch.request.strings = keys.strings if keys.kind >= STR else NULL
        batch.request.once.bytes = NULL
        if once is not None:
            name = encode_once(once)
            batch.request.once.bytes, batch.request.once.length = name, len(name)
        dsm_ht_batch_begin(batch, table)
        try:
            if keys.count <= QUICK_KEYS_MAX:
                status = dsm_ht_batch_run(batch, 0)
            while is_unfinished(status):
                with nogil:
                    status = dsm_ht_batch_run(batch, DSM_LOCK_SLICE_MS)
            if status != DSM_OK:
                raise self.explain_batch_failure(status, batch, once)
        finally:
            dsm_ht_batch_end(batch)
        return 0

    cdef int write(self, dsm_ht_operation operation, keys, values, once) except -1:
        cdef Column key_column, value_column
        cdef dsm_ht_batch batch
        batch.request.operation, batch.request.values = operation, NULL
        open_column(&key_column, self.key_kind, True)
        open_column(&value_column, self.value_kind, False)
        try:
            read_batch(&key_column, keys)
            if type(values) is int or type(values) is float or (
                    type(values) is not list and is_single_value(values)):
                encode_number(<PyObject *>values, self.value_kind, False, &batch.request.value)
            else:
                read_batch(&value_column, values)
                batch.request.values = value_column.words
                if value_column.count != key_column.count:
                    raise UsageError(
                        f"cannot write {key_column.count:,} keys with {value_column.count:,} "
                        "values to a HashTable; pass one value for each key, or one number for "
                        "all. Nothing was changed")
            return self.run(&batch, &key_column, once)
        finally:
            close_column(&key_column)
            close_column(&value_column)

    cdef object visit(self, dsm_ht_operation operation, keys, uint64_t default, once):
        # Runs a call that takes no values, and returns its array.
        cdef Column column
        cdef dsm_ht_batch batch
        memset(&batch.request, 0, sizeof(batch.request))
        batch.request.operation, batch.request.value = operation, default
        open_column(&column, self.key_kind, True)
        try:
            read_batch(&column, keys)
            result = None
            if operation != DSM_HT_DELETE:
                name = TYPE_NAMES[<int>self.value_kind] if operation == DSM_HT_GET else "bool"
                result = find_in_numpy("empty")(column.count, find_in_numpy(name))
                if operation == DSM_HT_GET:
                    batch.request.results = <uint64_t *>find_data(result)
                else:
                    batch.request.flags = <uint8_t *>find_data(result)
            self.run(&batch, &column, once)
            return result
        finally:
            close_column(&column)

    def add(self, keys, amounts=1, *, once=None):
        """Add to the value of each key. A missing key counts as 0.

        Args:
            keys: A batch of keys. A repeated key gets each of its amounts.
            amounts: One number for each key, or one for all.
            once: A path or any key of a region, which names this batch. A later or concurrent call
                with that name applies only what is still missing, so a task can be retried.

        Raises:
            CounterOverflowError: If a sum would leave the range of int64.
            StoreFullError: If the table cannot grow. The `outcome` of both errors says whether a
                part of the batch was applied.
            UsageError: If `once` has named another batch.
        """
        self.write(DSM_HT_ADD, keys, amounts, once)

    def minimum(self, keys, values):
        """Lower each key's value to the given one. A missing key gets it, and NaN always wins."""
        self.write(DSM_HT_MINIMUM, keys, values, None)

    def maximum(self, keys, values):
        """Raise each key's value to the given one. A missing key gets it, and NaN always wins."""
        self.write(DSM_HT_MAXIMUM, keys, values, None)

    def put(self, keys, values):
        """Set each key's value. A repeated key gets the last of its values."""
        self.write(DSM_HT_PUT, keys, values, None)

    def claim(self, keys, *, once=None):
        """Add the missing keys, and report which they were. Their values are unspecified.

        Args:
            keys: A batch of keys.
            once: As for `add`. A repeated call reports the same keys, so none is lost with a killed
                task. The table retains eight bytes for each of them.

        Returns:
            A boolean array that is true at the first occurrence of each key that was added.
        """
        return self.visit(DSM_HT_CLAIM, keys, 0, once)

    def get(self, keys, default=0):
        """Return an array with the value of each key, or `default` for a missing one."""
        cdef uint64_t bits
        encode_number(<PyObject *>default, self.value_kind, False, &bits)
        return self.visit(DSM_HT_GET, keys, bits, None)

    def contains(self, keys):
        """Return a boolean array that is true for each key that the table has."""
        return self.visit(DSM_HT_CONTAINS, keys, 0, None)

    def delete(self, keys):
        """Remove the keys, and ignore missing ones. The table reuses their memory."""
        self.visit(DSM_HT_DELETE, keys, 0, None)

    def clear(self):
        """Remove all keys at once, forget every `once`, and return the memory to the system."""
        cdef dsm_ht *table = self.find_table(True)
        cdef dsm_status status = DSM_RETRY
        while is_unfinished(status):
            with nogil:
                status = dsm_ht_clear(table, DSM_LOCK_SLICE_MS)

    def __len__(self):
        cdef dsm_ht *table = self.find_table(False)
        cdef uint64_t count
        cdef dsm_status status = dsm_ht_count(table, 0, &count)
        while is_unfinished(status):
            with nogil:
                status = dsm_ht_count(table, DSM_LOCK_SLICE_MS, &count)
        if status != DSM_OK:
            raise explain_failure(status)
        return count

    cdef bint find_one(self, object key, uint64_t *value) except -1:
        # As in a dict, a key of another type is missing, and an unhashable one raises.
        cdef Column column
        cdef dsm_ht_batch batch
        cdef uint8_t is_found = 0
        memset(&batch.request, 0, sizeof(batch.request))
        batch.request.operation = DSM_HT_GET
        batch.request.results, batch.request.flags = value, &is_found
        open_column(&column, self.key_kind, True)
        try:
            try:
                append_item(&column, <PyObject *>key)
            except DSMError:
                if type(key).__hash__ is not None:
                    return False
                raise KeyTypeError(f"cannot look up a {type(key).__name__} as one key of a "
                                   "HashTable; pass many keys to get() or contains()") from None
            self.run(&batch, &column, None)
            return is_found
        finally:
            close_column(&column)

    def __getitem__(self, key):
        cdef uint64_t value
        if not self.find_one(key, &value):
            raise KeyNotFoundError(key)
        return decode_number(self.value_kind, value)

    def __contains__(self, key):
        cdef uint64_t value
        return self.find_one(key, &value)

    def _list_columns(self, uint64_t limit=0):
        """Return buffers of the keys, the strings and the values (csrc/hashtable/listing.h)."""
        cdef dsm_ht *table = self.find_table(False)
        cdef dsm_status status = DSM_RETRY
        cdef dsm_ht_listing listing
        cdef bint has_strings = self.key_kind >= STR
        memset(&listing, 0, sizeof(listing))
        listing.limit = limit
        try:
            while is_unfinished(status):
                with nogil:
                    status = dsm_ht_listing_run(&listing, table, DSM_LOCK_SLICE_MS)
            if status == DSM_STORE_FULL:
                raise StoreFullError("cannot read all keys of a HashTable: this process has no "
                                     "memory or address space for them; raise its limit")
            if status != DSM_OK:
                raise explain_failure(status)
            strings = b""
            if has_strings:
                strings = adopt_column(<void **>&listing.strings, listing.keys[listing.count])
            return (adopt_column(<void **>&listing.keys, 8 * (listing.count + has_strings)),
                    strings, adopt_column(<void **>&listing.values, 8 * listing.count))
        finally:
            dsm_ht_listing_end(&listing)

    def _decode_keys(self, const uint8_t[::1] keys, const uint8_t[::1] strings):
        """Return a list of the keys of `_list_columns`."""
        cdef const uint64_t *words = <const uint64_t *>&keys[0]
        cdef Py_ssize_t index, count = len(keys) // 8 - (self.key_kind >= STR)
        return [decode_key(self.key_kind, words + index, &strings[0]) for index in range(count)]

    def _put_columns(self, const uint8_t[::1] keys, const uint8_t[::1] strings,
                     const uint8_t[::1] values):
        """Store the result of `_list_columns`, which may come from a file."""
        cdef Column column
        cdef dsm_ht_batch batch
        cdef uint64_t index, count = len(values) // 8
        cdef bint is_valid = len(keys) == len(values) + 8 * (self.key_kind >= STR)
        open_column(&column, self.key_kind, True)
        column.words, column.count = <uint64_t *>&keys[0], count
        if is_valid and self.key_kind >= STR:
            is_valid = column.words[count] == <uint64_t>len(strings)
            for index in range(count):
                is_valid &= column.words[index + 1] - column.words[index] <= DSM_HT_KEY_BYTES_MAX
            is_valid &= column.words[0] == 0
            column.strings = <uint8_t *>&strings[0] if len(strings) else column.strings
        if not is_valid or len(values) % 8:
            raise CorruptError("cannot unpickle a HashTable: its keys and values do not match")
        batch.request.operation, batch.request.values = DSM_HT_PUT, <const uint64_t *>&values[0]
        self.run(&batch, &column, None)
