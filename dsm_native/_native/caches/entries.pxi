# Part of cache.pyx: times of the cache clock, and snapshots of entries.


cdef inline int64_t nanoseconds(double seconds) noexcept:
    # More than 140 years count as never, so that a sum of two times cannot overflow.
    return DSM_CACHE_NEVER if seconds > 4.5e9 else <int64_t>(max(seconds, -4.5e9) * 1e9)


cdef inline double seconds_of(int64_t time) noexcept:
    return INFINITY if time == DSM_CACHE_NEVER else time * 1e-9


cdef inline object decode_small(const dsm_entry *entry):
    # Decodes from memory that the caller will reuse.
    cdef uint8_t codec = entry.trailer.codec
    if codec == CODEC_PICKLE and is_record(entry.value, entry.value_bytes):
        value = decode_record(entry.value, entry.value_bytes)
    else:
        value = decode_plain(codec, entry.value, entry.value_bytes)
        if value is NotImplemented:
            value = decode_object(codec, PyByteArray_FromStringAndSize(
                <char *>entry.value, <Py_ssize_t>entry.value_bytes))
    return value[1] if entry.trailer.flags & DSM_ENTRY_WRAPPED else value


@cython.final
cdef class Entry:
    """A snapshot of a cache entry, without its dead holders. The value is decoded on demand."""

    cdef dsm_entry parsed
    # What `parsed` borrows from: a PinnedBuffer for a view, bytes for a bytes value, or a bytearray
    cdef object data
    cdef object decoded
    cdef readonly uint64_t version  # 0: the key has no entry
    cdef readonly tuple holders  # of (purpose, pid, start ticks, serial)

    def __cinit__(self):
        self.decoded = MISSING
        self.holders = ()

    @property
    def state(self):
        return dsm_entry_state(&self.parsed.trailer)

    @property
    def dirty(self):
        return self.parsed.trailer.flags & DSM_ENTRY_DIRTY != 0

    @property
    def fresh(self):
        return seconds_of(self.parsed.trailer.fresh)

    @property
    def expires(self):
        return seconds_of(self.parsed.trailer.expires)

    @property
    def own_ttl(self):
        return self.parsed.trailer.flags & DSM_ENTRY_OWN_TTL != 0

    @property
    def value(self):
        return self.decode()

    cdef object decode(self):
        cdef uint8_t codec = self.parsed.trailer.codec
        cdef Py_ssize_t length = <Py_ssize_t>self.parsed.value_bytes
        if (self.decoded is not MISSING
                or dsm_entry_state(&self.parsed.trailer) != DSM_ENTRY_PRESENT):
            return self.decoded
        if codec == CODEC_BYTES and type(self.data) is PinnedBuffer:
            value = memoryview(self.data)[:length]
        elif length <= SMALL_BYTES:
            value = decode_small(&self.parsed)
        elif codec == CODEC_BYTES and type(self.data) is bytes:  # cut in place: no second copy
            PyBytes_AS_STRING(self.data)[length] = 0
            Py_SET_SIZE(self.data, length)
            value = self.data
        else:
            value = decode_plain(codec, self.parsed.value, self.parsed.value_bytes)
            if value is NotImplemented:
                value = decode_object(codec, memoryview(self.data)[:length])
            if self.parsed.trailer.flags & DSM_ENTRY_WRAPPED:
                value = value[1]
        self.decoded = value
        return value

    cdef int find_living_holders(self) except -1:
        # If a dead holder was changing the backing store, the value is in doubt and counts as none.
        cdef dsm_holder_shm holder
        cdef dsm_os_process process
        living = []
        for index in range(self.parsed.trailer.holder_count):
            holder = dsm_entry_holder(&self.parsed, index)
            process.pid, process.start_ticks = holder.pid, holder.start_ticks
            if dsm_os_process_alive(&process):
                living.append((holder.purpose, holder.pid, holder.start_ticks, holder.serial))
            elif holder.purpose != DSM_HOLDER_LOAD:
                self.parsed.trailer.flags = DSM_ENTRY_UNKNOWN
        self.holders = tuple(living)
        return 0
