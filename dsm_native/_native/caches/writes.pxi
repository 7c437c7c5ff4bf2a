# Part of cache.pyx: puts, counters, and the changes from which the subclass builds its own.


cdef object check_timeout(object timeout):
    cdef double seconds = timeout_seconds(timeout)
    if not seconds >= 0:
        raise UsageError(f"timeout must be a number of seconds from 0 on, not {timeout!r}")
    return timeout if type(timeout) is float or type(timeout) is int else seconds


cdef uint64_t condition_of(object if_version) except? 1:
    if if_version is None:
        return DSM_ANY_VERSION
    version = if_version if type(if_version) is int else as_integer(if_version)
    if version is None or not 0 <= version < 1 << 44:
        raise UsageError(f"if_version must be a version that put() returned, or 0, "
                         f"not {if_version!r}")
    return version


cdef inline int copy_times(dsm_trailer_shm *trailer, tuple times) except -1:
    fresh, expires, own_ttl = times
    trailer.fresh, trailer.expires = nanoseconds(fresh), nanoseconds(expires)
    trailer.flags = trailer.flags & ~DSM_ENTRY_OWN_TTL | <bint>own_ttl * DSM_ENTRY_OWN_TTL
    return 0


@cython.internal
cdef class CacheWriter(CacheReader):
    """The calls that change one entry."""

    cdef dsm_status write_with_retries(self, const dsm_key *encoded, dsm_cache_request *request,
                                       object key, object timeout, dsm_call *outcome) except *:
        cdef TimedCall timed_call = TimedCall(self.handle, timeout)
        cdef dsm_call *call = &timed_call.raw
        cdef dsm_status status
        while True:
            request.now = self.now()
            with nogil:
                status = dsm_cache_write(call, &self.cache, encoded, request)
            status = await_repair(timed_call, encoded, status)
            if status != DSM_LOCK_TIMEOUT:
                outcome[0] = call[0]
                return status
            timed_call.again(DSM_LOCK_TIMEOUT, &call.fault, key)

    cdef int write(self, const dsm_key *encoded, dsm_cache_request *request, object key,
                   object timeout, uint32_t expected) except -1:
        # Returns DSM_OK or one of the `expected` statuses (a bit for each), and raises the others.
        # The first attempt keeps the GIL, which suffices unless another process holds a lock.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        if not is_long_work(request.length):
            status = dsm_cache_write(&call, &self.cache, encoded, request)
        if status == DSM_LOCK_TIMEOUT or status == DSM_CORRUPT:
            status = self.write_with_retries(encoded, request, key, timeout, &call)
        if status == DSM_STORE_FULL and request.trailer.flags & DSM_ENTRY_DIRTY:
            self._save_backlog(timeout, True)  # saved entries can be evicted
            status = self.write_with_retries(encoded, request, key, timeout, &call)
        if status != DSM_OK and not expected >> status & 1:
            raise fault_error(status, &call.fault, key, 0)
        return status

    cdef inline int after_write(self, object key, const dsm_cache_request *request,
                                object timeout) except -1:
        if self.handle.cluster != NULL and dsm_cache_listened(self.handle.space, &self.cache):
            self._notify("update" if dsm_entry_state(&request.trailer) == DSM_ENTRY_PRESENT
                         else "invalidate", key)
        if request.backlog_ms > self._backlog_limit_ms:
            self._save_backlog(timeout, False)
        if request.exceeds_quota:
            self._warn_full(True)
        return 0

    cdef int write_value(self, object key, object value, dsm_cache_request *request,
                         object timeout, uint32_t expected) except -1:
        # Sets the parts, codec and state of the request and carries it out.
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef unsigned char record[RECORD_BYTES_MAX]
        cdef dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS]
        cdef Encoded plain
        cdef int status
        _keep = self.encode(key, scratch, &encoded, False)
        dsm_cache_fetch_heads(self.handle.space, &self.cache, encoded.hash)
        request.parts, request.prefetched = parts, True
        if value is MISSING:
            request.trailer.flags |= DSM_ENTRY_ABSENT
        else:
            request.trailer.flags |= DSM_ENTRY_PRESENT
            request.part_count = 1
            keep_value = encode_plain(value, &plain)
            if keep_value is not NotImplemented:
                parts[0], request.trailer.codec = plain.parts[0], plain.codec
            else:
                parts[0].bytes, parts[0].length = record, <uint64_t>encode_record(value, record)
                request.trailer.codec = CODEC_PICKLE
                if not parts[0].length:
                    return self.write_object(&encoded, key, value, request, timeout, expected)
            request.length = parts[0].length
        status = self.write(&encoded, request, key, timeout, expected)
        if status == DSM_OK:
            self.after_write(key, request, timeout)
        return status

    cdef int write_object(self, const dsm_key *encoded, object key, object value,
                          dsm_cache_request *request, object timeout,
                          uint32_t expected) except -1:
        cdef list buffers
        cdef int status
        buffers, request.trailer.codec = encode_object(value, True)
        request.part_count = <uint32_t>len(buffers)
        request.parts = <dsm_part *>PyMem_Malloc(
            (request.part_count + DSM_CACHE_EXTRA_PARTS) * sizeof(dsm_part))
        if request.parts == NULL:
            raise MemoryError()
        try:
            _windows = fill_parts(buffers, request.parts, &request.length)
            handle_ready(self.handle)
            status = self.write(encoded, request, key, timeout, expected)
        finally:
            PyMem_Free(request.parts)
        if status == DSM_OK:
            self.after_write(key, request, timeout)
        return status

    cdef object store(self, object key, object value, object ttl, object if_version,
                      object timeout):
        cdef dsm_cache_request request
        cdef int64_t ttl_ns = self.duration("ttl", ttl, self.ttl_ns)
        cdef uint32_t expected = 1 << DSM_WRONG_TYPE
        cdef int status
        prepare(&request, DSM_CACHE_PUT, condition_of(if_version), NULL)
        check_write(self.ready())
        if self._writes_through or (request.if_version == 0 and self._loader is not None):
            return self._put_checked(key, value, ttl,
                                     None if if_version is None else request.if_version, timeout)
        if request.if_version == 0:  # an expired entry is absent, but still has a version
            request.operation, request.if_version = DSM_CACHE_PUT_IF_ABSENT, DSM_ANY_VERSION
        request.unexpired = request.if_version != DSM_ANY_VERSION
        if self._writes_back:
            request.trailer.flags = DSM_ENTRY_DIRTY
        elif if_version is None and dsm_cache_yields(self.handle.space, &self.cache):
            expected |= 1 << DSM_STORE_FULL
            request.optional = True
        self.set_times(&request, ttl_ns, self.fresh_ns, ttl is not None)
        status = self.write_value(key, value, &request, timeout, expected)
        if status == DSM_WRONG_TYPE:
            return self._put_checked(key, value, ttl, if_version, timeout)
        if status == DSM_STORE_FULL:
            self.invalidate(key)  # the old value must not outlive a put that has returned
            self._warn_full()
            return 0
        return request.version

    def _warn_full(self, bint exceeds_quota=False):
        cause = ("it exceeds a quarter of /dev/shm or of the memory limit; pass a larger max_bytes="
                 if exceeds_quota else "shared memory is full and eviction cannot free enough; "
                 "free other data or enlarge the store")
        warnings.warn(f"cache {self.name!r} did not store a value: {cause}", RuntimeWarning)

    def put(self, key, value, *, ttl=None, if_version=None, timeout=None, consistency=None):
        """Store a value, and evict other entries if the cache or the store is full.

        Args:
            key: The key of the entry.
            value: Any value that can be pickled.
            ttl: Seconds until the entry expires, or `math.inf`. Defaults to the cache's `ttl`.
            if_version: Store only if the entry has this version. 0 means only if it is absent.
                An expired entry is absent.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.put`. Every write to a cache is strong.

        Returns:
            The new version, or 0 if the value is too large to be cached. In that case the key's
            old value is removed.

        Raises:
            VersionConflictError: If `if_version` does not match.
            LockTimeoutError: If a lock was not available in time.
            StoreFullError: If a conditional or write-back put finds no space even after eviction.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        if consistency is not None:
            level_of(consistency)
        return self.store(key, value, ttl, if_version, timeout)

    cdef object count(self, object key, object delta, bint create, object ttl, object timeout):
        cdef dsm_cache_request request
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef int overflow = 0, status
        cdef int64_t ttl_ns = self.duration("ttl", ttl, self.ttl_ns)
        check_write(self.ready())
        prepare(&request,
                DSM_CACHE_ADD if create and self._loader is None else DSM_CACHE_ADD_IF_PRESENT,
                DSM_ANY_VERSION, NULL)
        if type(delta) is not int:
            delta = mapping_arguments.plain_amount(delta)
        if type(delta) is int and not self._writes_through:
            request.delta = as_int64(delta, &overflow)
            if not overflow:
                _keep = self.encode(key, scratch, &encoded, False)
                request.trailer.flags = DSM_ENTRY_PRESENT | self._writes_back * DSM_ENTRY_DIRTY
                self.set_times(&request, ttl_ns, self.fresh_ns, ttl is not None)
                status = self.write(&encoded, &request, key, timeout,
                                    1 << DSM_WRONG_TYPE | 1 << DSM_OVERFLOW | 1 << DSM_NOT_FOUND)
                if status == DSM_OK:
                    self.after_write(key, &request, timeout)
                    return request.counter
        return self._add_checked(key, delta, create, ttl, timeout)

    def add(self, key, delta=1, *, ttl=None, timeout=None, consistency=None):
        """Add to a counter atomically. A missing or expired counter starts at 0.

        Unlike the counter of a region, it may grow beyond 64 bits.

        Args:
            key: The key of the counter.
            delta: The int to add.
            ttl: Seconds until a new counter expires. An existing counter keeps its expiration time.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.add`.

        Returns:
            The new value.

        Raises:
            ValueTypeError: If `delta` or the stored value is not an int.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        if consistency is not None:
            level_of(consistency)
        return self.count(key, delta, True, ttl, timeout)

    def increment(self, key, delta=1, *, timeout=None):
        """Add to an existing counter atomically. The counter keeps its expiration time.

        Args:
            key: The key of the counter.
            delta: The int to add.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.

        Returns:
            The new value.

        Raises:
            KeyNotFoundError: If the counter is missing or has expired. Nothing is stored.
            ValueTypeError: If `delta` or the stored value is not an int.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        return self.count(key, delta, False, None, timeout)

    def _store(self, key, value, tuple times not None, if_version, timeout=None, bint dirty=False):
        """Store a value, or "absent" for the missing marker, and notify. Returns the version."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_PUT, condition_of(if_version), NULL)
        request.trailer.flags = dirty * DSM_ENTRY_DIRTY
        copy_times(&request.trailer, times)
        check_write(self.ready())
        self.write_value(key, value, &request, timeout, 0)
        return request.version

    cdef object operate(self, object key, dsm_cache_request *request, object timeout):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_part parts[DSM_CACHE_EXTRA_PARTS]
        check_write(handle_ready(self.handle))
        _keep = self.encode(key, scratch, &encoded, request.operation == DSM_CACHE_DELETE)
        request.parts = parts
        self.write(&encoded, request, key, timeout, 0)
        return request.version

    def _amend(self, key, Entry entry not None, tuple holders not None, *, times=None,
               bint keep_value=True, timeout=None):
        """Replace the holders of an entry if it is unchanged. Returns the new version."""
        cdef dsm_cache_request request
        cdef dsm_holder_shm *slot
        if len(holders) > 0xFFFF:
            raise UsageError(f"cannot hold {key!r}: 65,535 calls are changing it already")
        prepare(&request, DSM_CACHE_AMEND, entry.version, NULL)
        if keep_value and entry.version:
            request.trailer = entry.parsed.trailer
            request.trailer.flags &= DSM_ENTRY_STATE | DSM_ENTRY_DIRTY | DSM_ENTRY_OWN_TTL
            request.length = entry.parsed.value_bytes
        if times is not None:
            copy_times(&request.trailer, times)
        request.trailer.holder_count = <uint16_t>len(holders)
        memory = bytearray(len(holders) * sizeof(dsm_holder_shm))
        request.holders = slot = <dsm_holder_shm *>PyByteArray_AS_STRING(memory)
        for holder in holders:
            slot.purpose, slot.pid, slot.start_ticks, slot.serial = holder
            slot += 1
        return self.operate(key, &request, timeout)

    def _drop(self, key, if_version, timeout=None):
        """Delete whatever the key has. Raises KeyNotFoundError or VersionConflictError."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_DELETE, condition_of(if_version), NULL)
        return self.operate(key, &request, timeout)

    def _adopt(self, key, int state, double fresh, double expires, bint dirty, bint wrapped):
        """Make a restored object an entry with a ticket. It keeps its value and version."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_ADOPT, DSM_ANY_VERSION, NULL)
        request.trailer.fresh, request.trailer.expires = nanoseconds(fresh), nanoseconds(expires)
        request.trailer.flags = state | dirty * DSM_ENTRY_DIRTY | wrapped * DSM_ENTRY_WRAPPED
        self.operate(key, &request, None)

    def _reindex(self, key):
        """Give the key's entry a ticket if it has none."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_REINDEX, DSM_ANY_VERSION, NULL)
        self.operate(key, &request, None)
