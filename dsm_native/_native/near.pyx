# Reads of a cache: a hit is found here, all else is the subclass's (dsm_native/cache/cache.py).
#
# Beside what lies in the region, a process keeps *near copies*: objects that it decoded once. Each
# remembers where it was read, as a transaction does (csrc/transaction/read_set.h): if nothing of
# its stripe has changed, which three loads tell, or at least not the key's version, it is what a
# read would return. So nobody needs to be told of changes, and none is missed.
cimport cython
from cpython.dict cimport PyDict_GetItemWithError
from cpython.ref cimport PyObject
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from dsm_native._native.codec cimport (
    CODEC_PICKLE, CODEC_PICKLE_BUFFERS, decode_object, encode_ascii_key, encode_key,
    encode_sought_key,
)
from dsm_native._native.core cimport (
    DSM_OK, dsm_call, dsm_call_make, dsm_cluster_running, dsm_key, dsm_os_monotonic_ns,
    dsm_os_recent_ns, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.handle cimport handle_ready
from dsm_native._native.reader cimport level_of
from dsm_native._native.region cimport RegionCore
from dsm_native._native.transaction cimport dsm_read_set_again, dsm_read_set_look, dsm_sight

import struct

from dsm_native._native.reader import missing

cdef object MISSING = missing()
cdef enum:
    CALLS = 100_000  # that a function knows by heart; then it begins anew
    COPY_BYTES = 256  # about what a copy takes beside its value
    RECENT_NS = 10_000_000  # csrc/os/os.h


@cython.final
cdef class Copy:
    """An object that this process has decoded; internal."""
    cdef dsm_key key
    cdef unsigned char scratch[8]
    cdef object kept, name, value  # the value is MISSING once it is forgotten
    cdef dsm_sight sight
    cdef uint32_t participant  # a forked child has other mappings
    cdef uint64_t size
    cdef uint64_t fresh_ns  # on the monotonic clock; 0: for ever


cdef class NearReader(RegionCore):
    """A region of which some objects are at hand. The subclass has `unwrap` and `obtain`."""

    cdef dict copies
    cdef uint64_t copied, limit
    cdef public long hits
    cdef public bint live, idle
    cdef public dict reads

    def __cinit__(self, *_arguments):
        self.copies = {}
        self.limit = 64 << 20
        self.hits = 0
        self.live = False
        self.idle = True
        self.reads = None

    cdef inline bint is_current(self, Copy copy) noexcept:
        cdef dsm_call call
        cdef uint64_t present
        if copy.participant != self.handle.space.participant or not (
                copy.fresh_ns == 0 or dsm_os_recent_ns() + RECENT_NS < copy.fresh_ns
                or dsm_os_monotonic_ns() < copy.fresh_ns):
            return False
        call = dsm_call_make(self.handle.space, 0)
        return dsm_read_set_again(&call, &copy.key, &copy.sight, &present) == DSM_OK

    cdef object near(self, object key):
        # The copy's value, if it is as good as new; MISSING.
        cdef PyObject *there
        cdef Copy copy
        try:
            there = PyDict_GetItemWithError(self.copies, key)
        except TypeError:  # not hashable: the region says what a key is
            return MISSING
        if there == NULL:
            return MISSING
        copy = <Copy>there
        if self.is_current(copy):
            return copy.value
        self.forget(key)
        return MISSING

    cdef int forget(self, object key) except -1:
        cdef Copy copy = self.copies.pop(key, None)
        if copy is not None:
            self.copied -= copy.size
            copy.value = MISSING
        return 0

    cdef inline int count_hit(self, object key) except -1:
        self.hits += 1
        if self.reads is not None:
            self.reads[key] = self.reads.get(key, 0) + 1
        return 0

    cdef object look_here(self, object key):
        # The value, which is a hit, or MISSING.
        cdef object value = MISSING
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef uint64_t version
        handle_ready(self.handle)
        if self.idle:
            self.begin()
        if self.copies:
            value = self.near(key)
        if value is MISSING and self.live:  # its copy is to be kept
            value = self.unwrap(key, None)
        elif value is MISSING:
            if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
                _keep = encode_sought_key(key, scratch, self.handle, self.index, &encoded)
            value = self.fetch(&encoded, key, &version)
            if type(value) is tuple:
                value = self.unwrap(key, value)
        if value is not MISSING:
            self.count_hit(key)
        return value

    def at_hand(self, key):
        """The value if it need not be loaded, nor anew; else what stands for a missing one."""
        return self.look_here(key)

    def get(self, key, default=None, *, consistency=None):
        """The value, loaded if need be; `default` if there is none, in the storage either.

        Blocks while this process, or another one, loads it. What `load` raises is raised, unless
        there is an older value that has not expired: that is returned, with a RuntimeWarning.
        """
        if consistency is not None:
            level_of(consistency)  # as a strong region: each read is strong
        value = self.look_here(key)
        if value is MISSING:
            value = self.obtain(key)
        return default if value is MISSING else value

    def has_copy(self, key):
        """Whether an object is at hand, old or not."""
        return key in self.copies

    def keep_near(self, key, value, uint64_t version, double fresh):
        """The value is what was read at that version; fresh: as in an entry."""
        cdef Copy copy = Copy.__new__(Copy)
        cdef dsm_call call
        handle_ready(self.handle)
        if not encode_ascii_key(key, self.handle.space, self.index, &copy.key):
            copy.kept = encode_key(key, copy.scratch, self.handle, self.index, &copy.key)
        else:
            copy.kept = key
        call = dsm_call_make(self.handle.space, 0)
        if (dsm_read_set_look(&call, &copy.key, &copy.sight) != DSM_OK
                or copy.sight.version != version):
            return
        copy.participant = self.handle.space.participant
        copy.fresh_ns = 0 if fresh > 1e9 else <uint64_t>(fresh * 1e9)
        copy.name, copy.value = key, value
        copy.size = copy.sight.read.header.value_bytes + COPY_BYTES
        self.forget(key)
        while self.copies and self.copied + copy.size > self.limit:
            self.forget(next(iter(self.copies)))
        self.copied += copy.size
        self.copies[key] = copy


cdef tuple entry_within(uint8_t codec, object buffer):
    # Where the pickle of an entry begins and ends; (0, 0) if it is that of a bare value.
    start, length = 0, len(buffer)
    if codec == CODEC_PICKLE_BUFFERS:
        count, length = struct.unpack_from("<I4xq", buffer)
        start = 16 + 8 * count
    elif codec != CODEC_PICKLE:
        return 0, 0
    end = start + length
    start += 11 if buffer[start + 2] == 0x95 else 2  # PROTO, and perhaps FRAME
    is_tuple = buffer[start] == 0x28 and buffer[end - 3] == 0x74  # MARK … TUPLE, MEMOIZE, STOP
    return (start, end) if is_tuple else (0, 0)


cdef class Holders(RegionCore):
    """Reads this class for a cache's entry that has holders, and never unpickles."""

    cdef object decode(self, uint8_t codec, object buffer):
        start, end = entry_within(codec, buffer)
        return Holders if start < end and buffer[end - 4] != 0x29 else None  # EMPTY_TUPLE


cdef class Skimmer(RegionCore):
    """Reads a cache's entries (cache/entry.py) with None for values that would be unpickled: state
    and times are the first and last items of a tuple, so they stand at the ends of its pickle."""

    cdef object decode(self, uint8_t codec, object buffer):
        start, end = entry_within(codec, buffer)
        if start == end:
            return None
        if end - start > 25 and buffer[start + 1] == 0x4B:  # BININT1
            first, fresh, second, expires, rest = struct.unpack_from(">cdcd4s", buffer, end - 22)
            if first + second + rest == b"GG)t\x94.":  # two floats, (), TUPLE, MEMOIZE, STOP
                return buffer[start + 2], None, fresh, expires, ()
        return decode_object(codec, buffer)  # it has holders, or a frame ends just there


cdef inline object call_of(tuple arguments):
    # By which it is known by heart, or None: of other types, 1 == True == 1.0.
    for argument in arguments:
        if type(argument) is not int and type(argument) is not str and argument is not None:
            return None
    return <object>PyTuple_GET_ITEM(arguments, 0) if PyTuple_GET_SIZE(arguments) == 1 else arguments


cdef class Calls:
    """The calls of one function with ints and strs, whose results may be at hand."""

    cdef dict keys  # by call: the near copy of its result, else its key
    cdef NearReader cache

    def __cinit__(self):
        self.keys = {}

    def __reduce__(self):
        return Calls, ()  # with the function, to another process

    def found(self, tuple arguments, /):
        """The result, or what stands for a missing one."""
        cdef object key
        cdef PyObject *there
        cdef NearReader cache = self.cache  # both are ours while others may learn anew
        call = call_of(arguments)
        there = PyDict_GetItemWithError(self.keys, call)
        if there == NULL:
            return MISSING
        key = <object>there
        if cache.handle.cluster == NULL or not dsm_cluster_running(cache.handle.cluster):
            return MISSING
        if type(key) is Copy:
            handle_ready(cache.handle)
            value = (<Copy>key).value
            if value is not MISSING and not cache.idle and cache.is_current(<Copy>key):
                cache.count_hit((<Copy>key).name)
                return value
            key = (<Copy>key).name
        value = cache.look_here(key)
        if key in cache.copies and cache is self.cache:
            self.keys[call] = cache.copies.get(key, key)
        return value

    def learn(self, NearReader cache, tuple arguments, str key):
        """That call's result is under this key; others are of no use here."""
        call = call_of(arguments)
        if call is not None and "(#" not in key:  # a digest stands for arguments too long to keep
            if cache is not self.cache or len(self.keys) >= CALLS:
                self.keys = {}
            self.cache = cache
            self.keys[call] = key
