# Part of cache.pyx: lookups in shared memory and in the process-local cache.
#
# With `live=True` a process also keeps decoded objects in a process-local cache. Each one records
# where it was read, as a transaction does (csrc/transaction/read_set.h), and is checked against the
# key's version on every hit. No invalidation message is needed, so none can be missed.


cdef enum Verdict:  # of a lookup
    HIT
    KNOWN_ABSENT  # a hit on "the backing store has no such key"
    VACANT  # a miss, and no other call holds the key
    UNDECIDED  # stale, held, or expired and dirty: the subclass decides


@cython.final
@cython.internal
cdef class Copy:
    """A decoded value in the process-local cache."""

    cdef dsm_key key
    cdef unsigned char scratch[8]
    cdef object key_owner, value
    cdef dsm_observation observation
    cdef uint32_t participant  # a forked child has other mappings
    cdef uint64_t size
    cdef dsm_trailer_shm trailer


@cython.internal
cdef class CacheReader(CacheState):
    """The calls that only read a cache."""

    cdef Entry read_entry(self, const dsm_key *encoded, object key, bint in_place=False):
        # None if the key has no entry, or if its entry is lost or corrupt.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_read found
        cdef dsm_trailer_shm hint
        cdef dsm_cluster *cluster
        cdef dsm_status status = DSM_RETRY
        cdef uint64_t length
        cdef char *target
        cdef Entry entry
        while True:
            handle_ready(self.handle)
            if status == DSM_CORRUPT:
                status = dsm_read_again(&call, encoded, &found)
            else:
                status = dsm_read_begin(&call, encoded, &found)
            if status == DSM_NOT_FOUND or status == DSM_NO_REPLICAS or status == DSM_CORRUPT:
                return None
            if status != DSM_OK:
                raise fault_error(status, &call.fault, key, 0)
            length = found.header.value_bytes
            cluster = self.handle.cluster
            hint.codec = CODEC_NONE
            if length > SMALL_BYTES:  # without a free pin, the copy is validated afterwards
                status = dsm_read_pin(&call, &found)
                if status == DSM_RETRY or status == DSM_CORRUPT:
                    continue
                dsm_copy_out(&hint, dsm_read_value(call.space, &found) + length - sizeof(hint),
                             sizeof(hint))
                if in_place and status == DSM_OK and has_view(hint.codec):
                    entry = self.view_entry(&found)
                    if entry is not None:
                        return entry
                    in_place = False
                    continue
            try:
                if hint.codec == CODEC_BYTES:
                    data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>length)
                    target = PyBytes_AS_STRING(data)
                else:
                    data = PyByteArray_FromStringAndSize(NULL, <Py_ssize_t>length)
                    target = PyByteArray_AS_STRING(data)
            except MemoryError:
                dsm_read_unpin(&cluster.space, &found)
                raise
            if is_long_work(length):
                dsm_cluster_enter(cluster)
                with nogil:
                    status = dsm_read_copy(&call, &found, target)
                    dsm_read_unpin(&cluster.space, &found)
                    dsm_cluster_exit(cluster)
            else:
                status = dsm_read_copy(&call, &found, target)
                if length > SMALL_BYTES:
                    dsm_read_unpin(&cluster.space, &found)
            if status == DSM_OK:
                break
            if status != DSM_RETRY and status != DSM_CORRUPT:
                raise fault_error(status, &call.fault, key, 0)
        entry = Entry.__new__(Entry)
        if not dsm_entry_parse(found.header.codec, <uint8_t *>target, length, &entry.parsed):
            return None
        entry.data, entry.version = data, found.header.version
        if entry.parsed.trailer.holder_count:
            entry.find_living_holders()
        handle_ready(self.handle)
        return entry

    cdef Entry view_entry(self, const dsm_read *found):
        # Takes over the pin. None if the entry is corrupt.
        pinned = PinnedBuffer.of(self.handle.cluster, found)
        cdef Entry entry = Entry.__new__(Entry)
        handle_ready(self.handle)
        if (not dsm_entry_parse(found.header.codec, dsm_read_value(self.handle.space, found),
                                found.header.value_bytes, &entry.parsed)
                or (entry.parsed.trailer.codec == CODEC_PICKLE_BUFFERS
                    and not pickle_is_intact(entry.parsed.value, entry.parsed.value_bytes))):
            return None
        pinned.isolate()
        entry.data, entry.version = pinned, found.header.version
        if entry.parsed.trailer.holder_count:
            entry.find_living_holders()
        handle_ready(self.handle)
        return entry

    cdef inline Verdict classify(self, const dsm_trailer_shm *trailer) noexcept:
        if trailer.holder_count:
            return UNDECIDED
        if dsm_entry_state(trailer) != DSM_ENTRY_UNKNOWN and self.is_fresh(trailer):
            self.count_hit(trailer.ticket)
            return HIT if dsm_entry_state(trailer) == DSM_ENTRY_PRESENT else KNOWN_ABSENT
        if trailer.flags & DSM_ENTRY_DIRTY or dsm_entry_usable(trailer, self.now()):
            return UNDECIDED
        return VACANT

    cdef inline object look_up(self, object key, Verdict *verdict):
        # The value after a HIT, else MISSING.
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef unsigned char buffer[SMALL_BYTES]
        cdef dsm_fast_read found
        cdef dsm_entry parsed
        self.ready()
        if self._live:
            value = self.local_value(key)
            if value is not MISSING:
                verdict[0] = HIT
                return value
        if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
            _keep = self.encode(key, scratch, &encoded, True)
        if (not self._live and dsm_fast_read_find(self.handle.space, &encoded, &found)
                and found.value_bytes <= SMALL_BYTES):
            dsm_copy_out(buffer, found.value, found.value_bytes)
            if (dsm_fast_read_valid(self.handle.space, &encoded, &found, buffer)
                    and dsm_entry_parse(dsm_fast_read_codec(&found), buffer, found.value_bytes,
                                        &parsed)):
                verdict[0] = self.classify(&parsed.trailer)
                if verdict[0] != HIT:
                    return MISSING
                if parsed.trailer.codec == CODEC_BYTES:
                    return PyBytes_FromStringAndSize(<char *>buffer, parsed.value_bytes)
                return decode_small(&parsed)
        return self.look_up_slowly(&encoded, key, verdict)

    cdef object look_up_slowly(self, const dsm_key *encoded, object key, Verdict *verdict):
        cdef Entry entry = self.read_entry(encoded, key)
        verdict[0] = VACANT if entry is None else self.classify(&entry.parsed.trailer)
        if verdict[0] != HIT:
            return MISSING
        value = entry.decode()
        if self._live:
            self.keep_copy(key, entry)
        return value

    def __contains__(self, key):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_trailer_shm trailer
        cdef Entry entry
        handle_ready(self.handle)
        try:
            _keep = self.encode(key, scratch, &encoded, True)
        except KeyTypeError:
            return False
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = dsm_cache_peek(&call, &encoded, &trailer)
        if status == DSM_NOT_FOUND:
            return False
        if status != DSM_OK:
            raise fault_error(status, &call.fault, key, 0)
        if trailer.holder_count:
            entry = self.read_entry(&encoded, key)
            if entry is None:
                return False
            trailer = entry.parsed.trailer
        return (dsm_entry_state(&trailer) == DSM_ENTRY_PRESENT
                and dsm_entry_usable(&trailer, self.now()))

    def _cached(self, key):
        """Return the value if it is fresh and no call holds it, else the missing marker."""
        cdef Verdict verdict
        return self.look_up(key, &verdict)

    def _is_settled(self, key):
        """Return whether the key's entry is fresh and no call holds it. Counts no hit."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_trailer_shm trailer
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, True)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        return bool(dsm_cache_peek(&call, &encoded, &trailer) == DSM_OK
                    and not trailer.holder_count
                    and dsm_entry_state(&trailer) != DSM_ENTRY_UNKNOWN and self.is_fresh(&trailer))

    def _entry(self, key, bint in_place=False):
        """Return the key's entry, or an empty one of version 0. Counts no hit.

        With `in_place`, a large value that has a view is not copied.
        """
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, True)
        entry = self.read_entry(&encoded, key, in_place)
        return Entry.__new__(Entry) if entry is None else entry

    @property
    def _hits(self):
        return sum_reads(&self.reads, HITS)

    @property
    def _misses(self):
        return sum_reads(&self.reads, MISSES)

    def _reset_counts(self):
        memset(&self.reads, 0, sizeof(self.reads))

    def _count_miss(self):
        count_read(&self.reads, MISSES)

    def _count_hit(self, Entry entry not None):
        handle_ready(self.handle)
        self.count_hit(entry.parsed.trailer.ticket)

    def _view(self, key):
        """Return a large fresh value in place, or the missing marker if it must be copied."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        cdef dsm_entry parsed
        cdef dsm_call call
        cdef dsm_status status = DSM_RETRY
        self.ready()
        _keep = self.encode(key, scratch, &encoded, True)
        call = dsm_call_make(self.handle.space, 0)
        while status == DSM_RETRY:
            if (dsm_read_begin(&call, &encoded, &found) != DSM_OK
                    or found.header.value_bytes <= SMALL_BYTES):
                return MISSING
            status = dsm_read_pin(&call, &found)
        if status != DSM_OK:
            return MISSING
        pinned = PinnedBuffer.of(self.handle.cluster, &found)
        handle_ready(self.handle)
        if not dsm_entry_parse(found.header.codec, dsm_read_value(call.space, &found),
                               found.header.value_bytes, &parsed):
            return MISSING
        if (not has_view(parsed.trailer.codec)
                or (parsed.trailer.codec == CODEC_PICKLE_BUFFERS
                    and not pickle_is_intact(parsed.value, parsed.value_bytes))
                or self.classify(&parsed.trailer) != HIT):
            return MISSING
        pinned.isolate()
        window = memoryview(pinned)[:parsed.value_bytes]
        if parsed.trailer.codec == CODEC_BYTES:
            return window
        value = decode_object(parsed.trailer.codec, window)
        return value[1] if parsed.trailer.flags & DSM_ENTRY_WRAPPED else value

    # ---- the process-local cache --------------------------------------------------------------

    cdef inline bint is_current(self, Copy copy) noexcept:
        cdef dsm_call call
        cdef uint64_t present
        if copy.participant != self.handle.space.participant or not self.is_fresh(&copy.trailer):
            return False
        call = dsm_call_make(self.handle.space, 0)
        return dsm_read_set_revalidate(&call, &copy.key, &copy.observation, &present) == DSM_OK

    cdef object local_value(self, object key):
        cdef PyObject *handle = <PyObject *>self.handle
        cdef Copy copy
        try:
            copy = <Copy>dict_item(<PyObject *>self.copies, key)
        except TypeError:  # not hashable: encoding the key reports it
            return MISSING
        handle_ready(<Handle>handle)
        if copy is None:
            return MISSING
        if self.is_current(copy):
            self.count_hit(copy.trailer.ticket)
            return copy.value
        copy = None
        self.drop_copy(key)
        handle_ready(self.handle)
        return MISSING

    cdef int drop_copy(self, object key) except -1:
        cdef Copy copy
        pop = self.copies.pop
        with cython.critical_section(self.copies):
            copy = pop(key, None)
            if copy is not None:
                self.copied_bytes -= copy.size
        return 0

    cdef Copy copy_of(self, object key, Entry entry):
        # None if the entry has changed since it was read.
        cdef Copy copy = Copy.__new__(Copy)
        cdef dsm_call call
        copy.value, copy.size = entry.decode(), entry.parsed.value_bytes + COPY_BYTES
        handle_ready(self.handle)
        copy.key_owner = key, self.encode(key, copy.scratch, &copy.key, False)
        handle_ready(self.handle)
        call = dsm_call_make(self.handle.space, 0)
        if (dsm_read_set_lookup(&call, &copy.key, &copy.observation) != DSM_OK
                or copy.observation.version != entry.version):
            return None
        copy.participant, copy.trailer = self.handle.space.participant, entry.parsed.trailer
        return copy

    cdef int keep_copy(self, object key, Entry entry) except -1:
        # The copies of a process stay within the cache's bound and within COPIES_BYTES_MAX.
        cdef Copy copy = self.copy_of(key, entry), oldest
        cdef uint64_t bytes_max = COPIES_BYTES_MAX
        if copy is None:
            return 0
        cdef dsm_bound bound = dsm_cache_bound(self.handle.space, &self.cache)
        if bound.kind == DSM_BOUND_BYTES:
            bytes_max = min(bytes_max, bound.limit)
        pop_item = self.copies.popitem
        with cython.critical_section(self.copies):
            self.drop_copy(key)
            while self.copies and (self.copied_bytes + copy.size > bytes_max
                                   or <uint64_t>len(self.copies) >= bound.limit):
                oldest = pop_item(False)[1]
                self.copied_bytes -= oldest.size
            self.copied_bytes += copy.size
            self.copies[key] = copy
        self._on_copy()
        return 0

    def _has_copy(self, key):
        """Return whether the process-local cache has the key, whether it is current or not."""
        return key in self.copies

    def _refresh_copy(self, key):
        """Decode the key's current value into the process-local cache. Counts no hit."""
        cdef Entry entry = self._entry(key)
        if entry.state == DSM_ENTRY_PRESENT and not entry.parsed.trailer.holder_count:
            self.keep_copy(key, entry)

    def _prune_copies(self):
        """Drop outdated process-local copies, if they outnumber the cache's entries."""
        if len(self.copies) > self._ticket_count():
            items = self.copies.items()
            with cython.critical_section(self.copies):
                copies = list(items)
            for key, copy in copies:
                handle_ready(self.handle)
                if not self.is_current(<Copy>copy):
                    self.drop_copy(key)
