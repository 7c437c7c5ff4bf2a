# Part of cache.pyx: the bound, expiry and dirty entries.


@cython.internal
cdef class CacheMaintainer(CacheWriter):
    """The calls that evict, sweep and save entries."""

    @property
    def _listened(self):
        """Whether any process has asked for the cache's messages."""
        handle_ready(self.handle)
        return bool(dsm_cache_listened(self.handle.space, &self.cache))

    def _listen(self):
        handle_ready(self.handle)
        dsm_cache_listen(self.handle.space, &self.cache)

    def _set_bound(self, bint counts_entries, uint64_t limit):
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_bound bound
        cdef dsm_status status
        bound.kind, bound.limit = DSM_BOUND_ENTRIES if counts_entries else DSM_BOUND_BYTES, limit
        while True:
            with nogil:
                status = dsm_cache_set_bound(&timed_call.raw, &self.cache, bound)
            if timed_call.done(status, self.name):
                return

    def _weight(self):
        """Return what the cache counts against its bound."""
        handle_ready(self.handle)
        return dsm_cache_weight(self.handle.space, &self.cache)

    def _ticket_count(self):
        """Return the number of tickets in use."""
        handle_ready(self.handle)
        return sum([dsm_cache_count(self.handle.space, &self.cache, <dsm_queue>queue)
                    for queue in range(<int>DSM_QUEUE_DIRTY, <int>DSM_QUEUE_COUNT)])

    def _trim(self, timeout=None):
        """Evict until the cache is within its bound. Dirty and held entries stay."""
        cdef TimedCall timed_call = TimedCall(self.handle, timeout)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_quota_trim(&timed_call.raw, &self.cache)
            if timed_call.done(status, self.name):
                return

    def _needs_maintenance(self):
        """Return whether `_sweep`, `_trim` or `_prune_copies` may have work to do."""
        handle_ready(self.handle)
        cdef dsm_space *space = self.handle.space
        return bool(self.copies or self._abandoned or dsm_cache_sweep_wanted(space, &self.cache)
                    or dsm_cache_weight(space, &self.cache)
                    > dsm_cache_bound(space, &self.cache).limit)

    def _sweep(self, bint everything=False):
        """Delete expired entries if a sweep is due, or in any case with `everything`."""
        cdef Call call = Call(self.handle)
        cdef bint more = everything or dsm_cache_sweep_wanted(call.raw.space, &self.cache)
        if everything:
            dsm_cache_sweep_restart(call.raw.space, &self.cache)
        # Writers restart the sweep, so its end may never come by itself.
        cdef uint64_t end = dsm_os_monotonic_ns() + 500_000_000
        with nogil:
            while more and (everything or dsm_os_monotonic_ns() < end):
                more = dsm_cache_sweep(call.raw.space, &self.cache, SWEEP_SLICE)

    def _check_tickets(self):
        """Verify the queues and rebuild them if needed. Returns (were valid, tickets in use)."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef uint32_t used = 0
        while True:
            with nogil:
                status = dsm_tickets_check(&timed_call.raw, &self.cache, &used)
            if status == DSM_CORRUPT or timed_call.done(status, self.name):
                return status == DSM_OK, used

    cdef inline uint32_t dirty_count(self) noexcept:
        return (dsm_cache_count(self.handle.space, &self.cache, DSM_QUEUE_DIRTY)
                + dsm_cache_count(self.handle.space, &self.cache, DSM_QUEUE_RETRY))

    def _dirty_count(self):
        """Return the number of entries that may be missing from the backing store."""
        handle_ready(self.handle)
        return self.dirty_count()

    def _dirty_tickets(self, delay=None, most=None):
        """List the tickets that have been dirty for `delay` seconds, or all dirty ones."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef bint everything = delay is None
        cdef uint32_t delay_ms = 0 if everything else <uint32_t>min(delay * 1000, 2e9), count = 0
        cdef uint32_t capacity = self.dirty_count() + 1024 if most is None else most
        memory = bytearray(4 * <size_t>capacity)
        cdef uint32_t *numbers = <uint32_t *>PyByteArray_AS_STRING(memory)
        while True:
            with nogil:
                status = dsm_tickets_list_dirty(&timed_call.raw, &self.cache, delay_ms, everything,
                                                numbers, capacity, &count)
            if timed_call.done(status, self.name):
                return [numbers[i] for i in range(count)]

    def _dirty_key(self, uint32_t ticket):
        """Return the key of a dirty ticket, or the missing marker if its entry is clean or gone."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_key key
        cdef dsm_status status
        memory = PyByteArray_FromStringAndSize(NULL, DSM_KEY_BYTES_MAX)
        cdef uint8_t *buffer = <uint8_t *>PyByteArray_AS_STRING(memory)
        cdef dsm_call quick = dsm_call_make(timed_call.raw.space, 0)
        status = dsm_cache_dirty_key(&quick, &self.cache, ticket, buffer, &key)
        timed_call.raw.fault = quick.fault
        while status == DSM_LOCK_TIMEOUT:
            with nogil:
                status = dsm_cache_dirty_key(&timed_call.raw, &self.cache, ticket, buffer, &key)
            if status == DSM_LOCK_TIMEOUT:
                timed_call.again(status, &timed_call.raw.fault, self.name)
        if status == DSM_NOT_FOUND:
            return MISSING
        timed_call.check(status, self.name)
        return decode_key(key.kind, buffer, key.length)

    def _mark_saved(self, key, Entry entry not None):
        """Clear the dirty flag of an entry. Raises VersionConflictError if it has changed."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_MARK_SAVED, entry.version, NULL)
        request.length = entry.parsed.value_bytes
        self.operate(key, &request, None)

    def _postpone(self, key, if_version, double seconds):
        """Move a dirty entry out of the way of the others until its next attempt."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_POSTPONE, condition_of(if_version), NULL)
        request.delta = <int64_t>min(seconds * 1000, 2e9)
        self.operate(key, &request, None)

    def _raw(self, key, uint64_t last=0):
        """Return the codec and the stored bytes of an object, or only its `last` bytes."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        cdef dsm_status status = DSM_RETRY
        data = None
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, False)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        while status == DSM_RETRY:
            status = dsm_read_begin(&call, &encoded, &found)
            if status == DSM_OK and 0 < last <= found.header.value_bytes:
                data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>last)
                dsm_copy_out(PyBytes_AS_STRING(data), dsm_read_value(call.space, &found)
                             + found.header.value_bytes - last, last)
            elif status == DSM_OK:
                data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>found.header.value_bytes)
                status = dsm_read_copy(&call, &found, PyBytes_AS_STRING(data))
        if status != DSM_OK:
            raise fault_error(status, &call.fault, key, 0)
        return found.header.codec, data
