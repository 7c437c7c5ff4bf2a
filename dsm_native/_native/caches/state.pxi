# Part of cache.pyx: the fields of a cache, its clock, and the steps that all calls share.


cdef inline void prepare(dsm_cache_request *request, dsm_cache_operation operation,
                         uint64_t if_version, dsm_part *parts) noexcept:
    memset(request, 0, sizeof(dsm_cache_request))
    request.operation = operation
    request.if_version = if_version
    request.parts = parts
    request.trailer.codec = CODEC_NONE


@cython.internal
cdef class CacheState:
    """The settings, counters and clock of a cache in this process."""

    cdef Handle handle
    cdef readonly str name
    cdef uint16_t index
    cdef readonly uint32_t replication_factor
    cdef ReadCounts reads
    cdef public bint _idle  # this process has not used the cache yet
    cdef public bint _live, _writes_through, _writes_back
    cdef public object _loader  # called with a key; returns MISSING if there is no value
    cdef public uint32_t _backlog_limit_ms
    cdef public list _abandoned  # (key, holder) that are still to be removed
    cdef dsm_cache cache
    cdef int64_t ttl_ns, fresh_ns
    cdef uint32_t user  # the participant that `_idle` is about
    cdef object copies
    cdef uint64_t copied_bytes

    def __init__(self, Handle handle, str name, uint16_t index, uint32_t replicas,
                 bint disposable, bint yields, bint restoring=False):
        cdef Call call = Call(handle)
        cdef uint32_t traits = disposable * DSM_CACHE_DISPOSABLE | yields * DSM_CACHE_YIELDS
        traits |= restoring * DSM_CACHE_RESTORING
        self.handle, self.name, self.index, self.replication_factor = handle, name, index, replicas
        self.ttl_ns = self.fresh_ns = DSM_CACHE_NEVER
        self.copies = OrderedDict()
        self._idle = True
        self._abandoned = []
        self._backlog_limit_ms = 0xFFFFFFFF
        defer_counting(self)
        call.check(dsm_cache_open(&call.raw, index, replicas, traits, &self.cache), name)
        dsm_cache_set_traits(handle.space, &self.cache, traits)

    @property
    def _handle(self):
        return self.handle

    @property
    def _index(self):
        return self.index

    @property
    def _number(self):
        """The number of the cache's region in its cluster."""
        return self.index

    @property
    def allow_pickle(self):
        """True: a cache accepts every value that can be pickled."""
        return True

    @property
    def _shift(self):
        """Seconds by which the monotonic clock is ahead of the cache clock."""
        return self.cache.shift * 1e-9

    @_shift.setter
    def _shift(self, double seconds):
        handle_ready(self.handle)
        dsm_cache_set_shift(self.handle.space, &self.cache, nanoseconds(seconds))

    def _set_lifetimes(self, double ttl, double fresh):
        self.ttl_ns, self.fresh_ns = nanoseconds(ttl), nanoseconds(fresh)

    cdef inline int64_t now(self) noexcept:
        return <int64_t>dsm_os_monotonic_ns() - self.cache.shift

    cdef inline bint is_fresh(self, const dsm_trailer_shm *trailer) noexcept:
        return (trailer.fresh == DSM_CACHE_NEVER
                or <int64_t>dsm_os_recent_ns() + RECENT_NS - self.cache.shift < trailer.fresh
                or self.now() < trailer.fresh
                or (trailer.flags & DSM_ENTRY_DIRTY and dsm_entry_usable(trailer, self.now())))

    cdef int64_t duration(self, str name, object seconds, int64_t default) except -1:
        if seconds is None:
            return default
        if (type(seconds) is float or type(seconds) is int) and <double>seconds > 0:
            return nanoseconds(seconds)
        return nanoseconds(self._check_seconds(name, seconds))

    cdef inline void set_times(self, dsm_cache_request *request, int64_t ttl, int64_t fresh,
                               bint own_ttl) noexcept:
        fresh = min(fresh, ttl)
        request.trailer.flags |= own_ttl * DSM_ENTRY_OWN_TTL
        if fresh != DSM_CACHE_NEVER or request.operation != DSM_CACHE_PUT or request.unexpired:
            request.now = self.now()
        request.trailer.fresh = fresh if fresh == DSM_CACHE_NEVER else request.now + fresh
        request.trailer.expires = ttl if ttl == DSM_CACHE_NEVER else request.now + ttl

    def _now(self):
        """Return the time of the cache clock in seconds."""
        return self.now() * 1e-9

    def _times(self, ttl=None, fresh=None):
        """Return the `Times` of a value that is stored now. None means the cache's setting."""
        cdef dsm_cache_request request
        self.ready()
        prepare(&request, DSM_CACHE_PUT, 0, NULL)
        self.set_times(&request, self.duration("ttl", ttl, self.ttl_ns),
                       self.duration("fresh", fresh, self.fresh_ns), False)
        return (seconds_of(request.trailer.fresh), seconds_of(request.trailer.expires),
                ttl is not None)

    def _usable(self, Entry entry not None):
        """Return whether the entry answers a read, with a value or with "absent"."""
        return bool(dsm_entry_usable(&entry.parsed.trailer, self.now()))

    cdef inline int ready(self) except -1:
        # The pointer spares threads the reference count of their common handle.
        cdef PyObject *handle = <PyObject *>self.handle
        cdef int is_read_only = handle_ready(<Handle>handle)
        if self._idle or self.user != self.handle.space.participant:
            self._start()
            handle_ready(self.handle)
            self._idle, self.user = False, self.handle.space.participant
        return is_read_only

    cdef inline object encode(self, object key, unsigned char *scratch, dsm_key *out, bint sought):
        cdef PyObject *handle = <PyObject *>self.handle
        if encode_ascii_key(key, self.handle.space, self.index, out):
            return None
        if sought:
            return encode_sought_key(key, scratch, <Handle>handle, self.index, out)
        return encode_key(key, scratch, <Handle>handle, self.index, out)

    cdef inline void count_hit(self, uint32_t ticket) noexcept:
        count_read(&self.reads, HITS)
        dsm_ticket_count_read(self.handle.space, &self.cache, ticket)
