# Buffers over a value in shared memory: a read-only one, and a copy-on-write one.
#
# A pin keeps the value's run from being reused, and a reference keeps the segment mapped. The bytes
# therefore stay unchanged after an overwrite, a delete, close() or the death of their node. The pin
# and the reference are released with the last memoryview or array that uses the buffer.
#
# Some libraries write to read-only buffers, so a program gets only *isolated* ones. Their bytes are
# in a private copy or mapping, which the views of one stored version in this process have in
# common. That memory outlives its views, because a new mapping would repeat every page fault. It
# holds no pin, and is read only under the pin of a view.
cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_FillInfo
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from cpython.ref cimport PyObject
from dsm_native._native.core cimport (
    DSM_OK, DSM_RETRY, dsm_cluster, dsm_cluster_owns_pins, dsm_cluster_unref, dsm_cluster_ref,
    dsm_nodes_private, dsm_os_private_close, dsm_read, dsm_read_unpin, dsm_read_value, dsm_status,
    uint8_t, uint64_t,
)
from dsm_native._native.free_threading cimport HAS_GIL, dict_item
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy
from posix.stdlib cimport posix_memalign
from posix.unistd cimport _SC_PAGESIZE, sysconf, usleep

from weakref import WeakValueDictionary

from dsm_native._native.data_limit import Exemption, has_user_limit


cdef extern from *:
    """
    #define dsm__read_epoch(read) ((read)->epoch)
    #define dsm__current_epoch(cluster) dsm_space_epoch(&(cluster)->space)
    #define dsm__read_key_hash(read) ((read)->key_hash)
    #define dsm__rewrite_byte(place) (*(volatile uint8_t *)(place) = *(volatile uint8_t *)(place))
    """
    uint64_t read_epoch "dsm__read_epoch"(const dsm_read *read) noexcept
    uint64_t current_epoch "dsm__current_epoch"(const dsm_cluster *cluster) noexcept
    uint64_t read_key_hash "dsm__read_key_hash"(const dsm_read *read) noexcept
    void rewrite_byte "dsm__rewrite_byte"(uint8_t *place) noexcept

cdef enum:
    MAPPED_BYTES_MIN = 1 << 22  # below this size, copying is faster than mapping and reading all
    COPIED_BYTES_MAX = 1 << 15  # of a view
    ALIGNMENT = 64
    MAPPINGS_MAX = 1 << 15  # half of the default vm.max_map_count, at which even malloc fails
    MAP_ATTEMPTS = 1000  # while another thread updates the segments
    MAP_PAUSE_US = 100
    RECENT_COST_MAX = 1 << 24  # the bytes of copies, and a share of those of mappings
    MAPPING_COST_MIN = 1024  # so that half of MAPPINGS_MAX are retained
    MAPPING_COST_DIVISOR = 4096
    UNCHECKED_BYTES = 1 << 24  # that are mapped between two checks of the private memory
    GROWTH_BYTES_MAX = 1 << 26  # of that memory, which may consist of writes to unused mappings

cdef uint64_t PAGE_BYTES = sysconf(_SC_PAGESIZE)
cdef dict mappings = {}  # the length of each, by its address
cdef dict recent = {}  # the memory of the latest view, by the hash of its key
cdef PrivateBuffer latest = None  # of the entries of `recent`, but only with the GIL
cdef dict epochs = {}  # of the node table for the entries of `recent`, by cluster
cdef object used = WeakValueDictionary()  # as `recent`, but with every mapping that a view retains
cdef uint64_t recent_cost = 0, unchecked_bytes = 0, least_private_bytes = 0
cdef uint64_t detachments = 0


@cython.no_gc
cdef class PinnedBuffer:
    """Read-only bytes of one stored object. Supports the buffer protocol."""

    @staticmethod
    cdef PinnedBuffer of(dsm_cluster *cluster, const dsm_read *read):
        cdef PinnedBuffer self = PinnedBuffer.__new__(PinnedBuffer)
        self.read = read[0]
        self.cluster = cluster
        self.start = <const uint8_t *>dsm_read_value(&cluster.space, read)
        self.length = <Py_ssize_t>read.header.value_bytes
        dsm_cluster_ref(cluster)
        return self

    cdef int isolate(self) except -1:
        # Moves the bytes to memory whose writes reach no other process. Call it before any export.
        global latest
        cdef Origin origin = find_origin(self)
        own = latest
        if own is None or memcmp(&own.origin, &origin, sizeof(Origin)):
            key = origin.key_hash >> 4
            own = <PrivateBuffer>dict_item(<PyObject *>recent, key)
            if own is None or memcmp(&own.origin, &origin, sizeof(Origin)):
                own = open_view_memory(key, &origin)
            if HAS_GIL:
                latest = own
        self.own, self.start = own, own.start
        return 0

    def __dealloc__(self):
        if self.cluster != NULL:
            if self.own is not None and current_epoch(self.cluster) != self.own.origin.epoch:
                release_recent_views()
            if dsm_cluster_owns_pins(self.cluster):
                dsm_read_unpin(&self.cluster.space, &self.read)
            dsm_cluster_unref(self.cluster)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        if flags & PyBUF_WRITABLE:
            raise BufferError("views of objects are read-only; put() replaces the object")
        PyBuffer_FillInfo(buffer, self, <void *>self.start, self.length, 1, flags)

    def __releasebuffer__(self, Py_buffer *buffer):
        pass


@cython.no_gc
cdef class PrivateBuffer:
    """The bytes of a pinned value, for one process to write in. Supports the buffer protocol."""

    def __dealloc__(self):
        if self.exemption is None:
            free(self.start)
        elif self.start != NULL:
            mappings.pop(<size_t>self.start, None)
            dsm_os_private_close(self.start, self.origin.length)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.start, self.origin.length, 0, flags)


cdef inline Origin find_origin(PinnedBuffer pinned) noexcept:
    cdef const dsm_read *read = &pinned.read
    return Origin(pinned.cluster, <const uint8_t *>dsm_read_value(&pinned.cluster.space, read),
                  read_epoch(read), read_key_hash(read), read.header.version, pinned.length)


cdef PrivateBuffer create_buffer(const Origin *origin):
    cdef PrivateBuffer own = PrivateBuffer.__new__(PrivateBuffer)
    own.origin, own.detachments = origin[0], detachments
    return own


cdef PrivateBuffer copy_value(const Origin *origin):
    own = create_buffer(origin)
    if posix_memalign(<void **>&own.start, ALIGNMENT, origin.length):
        raise MemoryError(f"cannot view a value of {origin.length:,} bytes: this process can "
                          "neither map nor copy it; check the limits of `ulimit -a`")
    memcpy(own.start, origin.address, origin.length)
    return own


cdef PrivateBuffer map_value(const Origin *origin):
    # Returns None if the process has too many mappings, or has closed the segment's descriptor.
    cdef dsm_status status = DSM_RETRY
    if len(mappings) >= MAPPINGS_MAX:
        return None
    own = create_buffer(origin)
    own.exemption = Exemption(<size_t>origin.address % PAGE_BYTES + origin.length)
    for _ in range(MAP_ATTEMPTS):
        status = dsm_nodes_private(&(<dsm_cluster *>origin.cluster).space, origin.address,
                                   origin.length, &own.start)
        if status != DSM_RETRY:
            break
        usleep(MAP_PAUSE_US)
    if status != DSM_OK:
        return None
    mappings[<size_t>own.start] = origin.length
    return own


cdef PrivateBuffer open_view_memory(object key, const Origin *origin):
    global recent_cost
    cdef PrivateBuffer own
    cdef bint is_large = origin.length > COPIED_BYTES_MAX
    recent.pop(key, None)
    if (recent_cost > RECENT_COST_MAX or (is_large and is_memory_scarce(origin.length))
            or epochs.get(<size_t>origin.cluster, origin.epoch) != origin.epoch):
        release_recent_views()
    epochs[<size_t>origin.cluster] = origin.epoch
    own = used.get(key) if is_large else None
    if (own is None or own.detachments != detachments
            or memcmp(&own.origin, origin, sizeof(Origin))):
        own = map_value(origin) if is_large else None
        if own is None:
            own = copy_value(origin)
        if is_large:
            used[key] = own
    if own.exemption is None:
        recent_cost += origin.length
    else:
        recent_cost += max(origin.length // MAPPING_COST_DIVISOR, <uint64_t>MAPPING_COST_MIN)
    recent[key] = own
    return own


cdef bint is_memory_scarce(uint64_t mapped_bytes) except -1:
    # Whether the unused mappings may be costly. Only a search of all pages could tell for sure.
    global least_private_bytes, unchecked_bytes
    unchecked_bytes += mapped_bytes
    if unchecked_bytes < UNCHECKED_BYTES or not recent:
        return False
    unchecked_bytes = 0
    try:
        with open("/proc/self/statm", "rb", 0) as file:
            _, resident, shared, *_ = file.read(256).split()
    except OSError:
        return True
    cdef uint64_t size = max(int(resident) - int(shared), 0) * PAGE_BYTES
    cdef bint has_grown = size > least_private_bytes + GROWTH_BYTES_MAX
    if has_grown or size < least_private_bytes:
        least_private_bytes = size
    return has_grown or has_user_limit()


cdef void release_recent_views() noexcept:
    # Frees the memory that no view uses. A mapping would keep the segment of a closed cluster
    # or of a removed node.
    global latest, recent_cost
    recent_cost = 0
    if HAS_GIL:
        latest = None
    recent.clear()
    epochs.clear()


cdef void detach_views() noexcept:
    # Gives every mapping its own pages, so that no present view depends on its pin.
    global detachments
    cdef size_t start, end, page
    detachments += 1
    release_recent_views()
    for start, length in mappings.copy().items():
        end = start + <size_t>length
        for page in range(start // PAGE_BYTES, (end - 1) // PAGE_BYTES + 1):
            rewrite_byte(<uint8_t *>(page * PAGE_BYTES))


def offset_of(memoryview view):
    """Return the position of a slice within the PinnedBuffer from which it was cut."""
    return <const uint8_t *>PyMemoryView_GET_BUFFER(view).buf - (<PinnedBuffer?>view.obj).start


def private(view, Py_ssize_t mapped_from=MAPPED_BYTES_MIN):
    """Return the bytes of a complete view in a writable buffer that no other buffer shares.

    A pinned value of at least `mapped_from` bytes is mapped copy-on-write. Others are copied.
    """
    cdef PinnedBuffer pinned
    cdef PrivateBuffer own
    cdef Origin origin
    if type(view.obj) is PinnedBuffer and view.nbytes >= mapped_from:
        pinned = view.obj
        origin = find_origin(pinned)
        is_detached = pinned.own is not None and pinned.own.detachments != detachments
        own = None if is_detached else map_value(&origin)
        if own is not None:
            own.pinned = pinned
            return memoryview(own)
    return memoryview(bytearray(view))
