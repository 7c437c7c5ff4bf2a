# Pickles the small items and results of a bundle one by one, and their classes only once.
#
# A pickle refers to each class by its index in a table. The table is pickled like any other value
# of a task, so the script's classes are sent by value. Pickles share no other object.
#
# The pickle module handles the first instance of a class, which adds the class to the table. Later
# values are records (record_codec.pyx) if possible, which is several times faster. An instance that
# reduces to a call of its class, such as a path, is CALL_MARK and a record of that call.
cimport cython
from dsm_native._native.values.record_codec cimport decode_indexed, encode_indexed, is_record

import io
import copyreg
import pickle
import sys
from types import BuiltinFunctionType, ModuleType

from dsm_native._native import upstream
from dsm_native._native.values import record_codec
from dsm_native._native.values.indexes import index_reducers
from dsm_native.exceptions import CorruptError

cdef enum:
    BYTES_MAX = 8192     # of one pickle
    OBJECTS_MAX = 1024   # in one pickle
    REFUSALS_MAX = 4     # in a row, after which only one value in RETRY_INTERVAL is tried
    RETRY_INTERVAL = 64
    SAMPLE_ITEMS = 8     # of the first chunk, which fill the table
    ALONE_DEFINITIONS_MAX = 8

cdef bytes CALL_MARK = b"!"
cdef object BytesIO = io.BytesIO, pickle_loads = pickle.loads
cdef object dump_indexed = record_codec.dump_indexed, load_indexed = record_codec.load_indexed
cdef object load_with_buffers = record_codec.load_with_buffers


class _Pickler(pickle.Pickler):
    """A subclass, whose instances accept `persistent_id` in all Python versions."""


class _Unpickler(pickle.Unpickler):
    """A subclass, whose instances accept `persistent_load` in all Python versions."""


@cython.final
cdef class _Table:
    """The classes and functions that the pickles refer to."""

    def identify(self, value):
        """Return the value's index, or None to pickle it. Raise if it needs the general pickler."""
        kind = type(value)
        self.budget -= 1
        if self.budget < 0:
            raise pickle.PicklingError("the value has too many objects")
        if kind is str or kind is bytes or kind is bytearray:
            if len(value) > BYTES_MAX:
                raise pickle.PicklingError("the value is too large")
            return None
        if (kind is int or kind is float or kind is tuple or kind is dict or kind is list
                or kind is bool or value is None):
            return None
        index = self.indexes.get(<size_t><void *>value)
        if index is not None:
            return index
        is_definition = isinstance(value, type) or (
            kind is BuiltinFunctionType and isinstance(value.__self__, (ModuleType, type)))
        if not is_definition:
            check = self.checks.get(kind)
            if check is None:
                check = self.checks[kind] = self.check_for(kind)
            if check is False or (check is not True and not check(value)):
                raise pickle.PicklingError("the value needs the general pickler")
            if check is True or not callable(value):  # a function has passed `is_importable`
                return None
        index = self.indexes[id(value)] = len(self.definitions)
        self.definitions.append(value)
        return index

    cdef list_ordinary(self):
        if self.listed_count == len(self.definitions) + len(self.checks):
            return
        self.listed_count = len(self.definitions) + len(self.checks)
        self.check_array = self.checks.get(getattr(sys.modules.get("numpy"), "ndarray", None))
        self.ordinary = [
            one if isinstance(one, type) and self.checks.get(one) is True else None
            for one in self.definitions
        ]

    cdef bytes record_of(self, value, bint can_grow):
        if self.reducers is None:
            self.reducers = upstream.find(
                "multiprocessing.reduction:ForkingPickler._extra_reducers", {})
        return dump_indexed(value, self.ordinary, can_grow, self.reducers, self.check_array)

    cdef bytes call_record_of(self, value):
        kind = type(value)
        index = self.indexes.get(<size_t><void *>kind)
        if index is None or self.checks.get(kind) is not True or kind in self.irregular:
            return None
        reduction = None if kind in copyreg.dispatch_table else value.__reduce_ex__(5)
        if type(reduction) is tuple and len(reduction) == 2 and reduction[0] is kind:
            if (record := self.record_of((index, reduction[1]), False)) is not None:
                return CALL_MARK + record
        self.irregular.add(kind)
        return None


@cython.final
cdef class ItemPickler:
    """Pickles small values. `definitions` is the pickled table for all pickles so far.

    Args:
        encode: Pickles the table. It returns None if the table is too large.
        check_for: Returns whether the instances of a type can be pickled here, or a function that
            decides this for one instance.
    """

    def __cinit__(self, encode, check_for):
        self.table = _Table()
        self.table.definitions, self.table.indexes, self.table.checks = [], {}, {}
        self.table.ordinary, self.table.irregular = [], set()
        self.table.check_for, self.encode, self.encoded_count = check_for, encode, -1

    cpdef bytes dump(self, value):
        """Return the value's pickle, or None if the value is large or needs the general pickler."""
        data = None if self.encode is None else self.try_dump(value)
        if data is None or not self.encode_table():
            return None
        self.refusals = 0
        self.expects_record = is_record(data, len(data)) and self.table.check_array is None
        return data

    cdef Py_ssize_t write_similar(self, value, unsigned char *buffer) except -1:
        cdef Py_ssize_t length = 0
        if self.expects_record and self.encoded_count == len(self.table.definitions):
            try:
                length = encode_indexed(value, self.table.ordinary, self.table.reducers, buffer)
            except Exception:  # the general pickler either succeeds or reports the error
                pass
        self.expects_record = length > 0
        return length

    def dump_alone(self, value):
        """Return the value's pickle or None, and the table, which the caller must pickle."""
        is_small = len(self.table.definitions) <= ALONE_DEFINITIONS_MAX
        data = self.try_dump(value) if is_small else None
        if data is not None:
            self.refusals = 0
        return data, self.table.definitions[:]

    cdef bytes try_dump(self, value):
        self.refusals += 1
        if self.refusals > REFUSALS_MAX and self.refusals % RETRY_INTERVAL:
            return None
        try:
            data = self.table.record_of(value, False) or self.table.call_record_of(value)
            if data is None:
                data = self.pickled(value)
                # Only the general pickler finds an object that reduces to a name in the script.
                if data is None or b"main__" in data:
                    return None
                self.table.list_ordinary()
            return data
        except Exception:  # the general pickler either succeeds or reports the error
            self.pickler = None
            return None

    cdef bint encode_table(self) except -1:
        if self.encoded_count != len(self.table.definitions):
            encode, self.encode = self.encode, None
            try:
                definitions = encode and encode(self.table.definitions)
            except Exception:
                return False
            if definitions is None:
                return False
            self.encode, self.definitions = encode, definitions
            self.encoded_count = len(self.table.definitions)
        return True

    def dump_chunk(self, list values):
        """Return an object that unpickles as the list, or None to use the general pickler."""
        try:
            data = self.table.record_of(values, True)
            if data is None and not self.is_sampled:
                self.is_sampled = True
                self.pickle_chunk(values[:SAMPLE_ITEMS])
                data = self.table.record_of(values, True)
            # Without classes of the script, the general pickler is the faster one.
            if data is None and any([
                    str(one.__module__).endswith("main__") for one in self.table.definitions]):
                data = self.pickle_chunk(values)
        except Exception:
            return None
        return None if data is None else _Chunk(self.table.definitions[:], data)

    cdef bytes pickle_chunk(self, list values):
        file = BytesIO()
        pickler = _Pickler(file, 5)
        pickler.persistent_id = self.table.identify
        self.table.budget = OBJECTS_MAX * len(values)
        pickler.dump(values)
        self.table.list_ordinary()
        data = file.getvalue()
        return None if b"main__" in data else data

    cdef bytes pickled(self, value):
        if self.pickler is None:
            self.written, self.reducers = [], index_reducers()
            self.pickler = _Pickler(_File(self.written.append), 5)
            self.pickler.persistent_id = self.table.identify
            self.clear_memo, self.dump_value = self.pickler.clear_memo, self.pickler.dump
        self.table.budget = OBJECTS_MAX
        if self.reducers:
            self.pickler.dispatch_table = self.reducers | copyreg.dispatch_table
        try:
            self.dump_value(value)
            if len(self.written) == 1 and len(self.written[0]) <= BYTES_MAX:
                return self.written[0]
            return None
        finally:
            self.clear_memo()
            del self.written[:]


class Unsent:
    """Takes the place of an item that cannot be pickled. The node raises `error` for it."""

    def __init__(self, error):
        self.error = error


class _Chunk:
    def __init__(self, definitions, data):
        self.arguments = definitions, data

    def __reduce__(self):
        return load_with_table, self.arguments


def load_with_table(definitions, bytes data, *buffers):
    """Return the value of a pickle that refers to a table. The table may be pickled too."""
    table = load_pickle(definitions) if type(definitions) is bytes else definitions
    return load_indexed(data, table, buffers) if buffers else unpickle(data, len(data), table)


cpdef load_pickle(data, buffers=None):
    """Return what `pickle.loads` does, but sooner for a record."""
    value = load_with_buffers(data, buffers)
    return pickle_loads(data, buffers=buffers) if value is NotImplemented else value


cdef object unpickle(const unsigned char *data, Py_ssize_t length, list definitions):
    if definitions is None:
        raise CorruptError("cannot decode an item of a task: the table of its classes is missing")
    if is_record(data, length):
        return decode_indexed(data, length, definitions)
    if length and data[0] == CALL_MARK[0]:
        index, arguments = decode_indexed(data + 1, length - 1, definitions)
        return definitions[index](*arguments)
    unpickler = _Unpickler(BytesIO(data[:length]))
    unpickler.persistent_load = definitions.__getitem__
    return unpickler.load()


cdef class _File:
    cdef readonly object write

    def __cinit__(self, write):
        self.write = write


@cython.final
cdef class ItemUnpickler:
    """Unpickles the values of an `ItemPickler`. `decode(definitions)` runs at the first use."""

    def __cinit__(self, bytes definitions, decode):
        self.definitions, self.decode = definitions, decode

    cpdef load(self, bytes data):
        """Return the value. Unpickling may run any code and raise any exception."""
        return self.read(data, len(data))

    cdef read(self, const unsigned char *data, Py_ssize_t length):
        if self.table is None:
            table = self.decode(self.definitions)
            with cython.critical_section(self):
                if self.table is None:
                    self.table = table
        return unpickle(data, length, self.table)
