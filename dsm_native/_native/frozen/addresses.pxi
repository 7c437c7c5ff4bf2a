# Part of frozen.pyx: gives each view an address that no earlier view has had.
#
# Serializers remember containers by `id`, because a built-in container keeps its items alive. A
# view does not. Views therefore take their addresses in order from a large range, of which only the
# chunks in use are mapped. The range starts again after 4 GiB, and then skips the views in use.
#
# A *lane* fills one page at a time. If its latest view has been freed, the next one starts only
# eight bytes later. Short-lived views thus stay in the CPU's cache, and use little of the range.
#
# An isolated view retains its page. Once such pages waste WASTED_BYTES_MAX, no further chunk is
# mapped, and the lanes fill the gaps of the mapped ones in the same order.
#
# Without the GIL, another thread may still read the header of a freed object, so only Python's
# allocator is safe. The reuse of a view's memory is then only delayed, as it is if no chunk can be
# mapped. The GIL protects everything else in this file.

cdef extern from "Python.h":
    """
    #define DSM_DELAYED_VIEWS 4096
    #define DSM_VIEW_RINGS 64
    static struct { size_t next; void *blocks[DSM_DELAYED_VIEWS]; } dsm_view_rings[DSM_VIEW_RINGS];

    static void dsm_free_view_later(void *view) {
      __auto_type ring = &dsm_view_rings[PyThreadState_Get()->id % DSM_VIEW_RINGS];
      size_t index = __atomic_load_n(&ring->next, __ATOMIC_RELAXED);
      __atomic_store_n(&ring->next, (index + 1) % DSM_DELAYED_VIEWS, __ATOMIC_RELAXED);
      PyObject_Free(__atomic_exchange_n(&ring->blocks[index], view, __ATOMIC_ACQ_REL));
    }
    static void dsm_set_allocator(PyObject *kind, void *allocate, void *release) {
      ((PyTypeObject *)kind)->tp_alloc = (allocfunc)allocate;
      ((PyTypeObject *)kind)->tp_free = (freefunc)release;
    }
    #define dsm_start_object(block, kind) PyObject_Init((PyObject *)(block), (PyTypeObject *)(kind))
    #define dsm_get_kind(block) ((void *)((PyObject *)(block))->ob_type)
    #define dsm_clear_kind(block) (((PyObject *)(block))->ob_type = NULL)
    #define dsm_allocate_object(kind) PyType_GenericAlloc((PyTypeObject *)(kind), 0)
    """
    void dsm_free_view_later(void *view) noexcept
    void dsm_set_allocator(object kind, void *allocate, void *release) noexcept
    PyObject *dsm_start_object(void *block, void *kind) noexcept
    void *dsm_get_kind(void *block) noexcept
    void dsm_clear_kind(void *block) noexcept
    PyObject *dsm_allocate_object(void *kind) noexcept
    int count_trailing_zeros "__builtin_ctzll"(uint64_t word) noexcept

cdef extern from "<sys/mman.h>":
    int MOVE_TO_ADDRESS "(MREMAP_MAYMOVE | MREMAP_FIXED)"
    int MAP_POPULATE
    void *map_memory "mmap"(void *, size_t, int, int, int, long) noexcept
    void *mremap(void *, size_t, size_t, int, ...) noexcept

cdef enum:
    LANES = 8
    CHUNK_PAGES = 64
    RANGE_CHUNKS = 1 << 14  # isolated ones use a quarter of the default vm.max_map_count
    WAITING_CHUNKS = 8  # that may become empty soon, and so retain their free pages
    PAUSED_VIEWS = 1 << 20  # between two searches of a range that has no free page
    WASTED_BYTES_MAX = 1 << 26
    SPARSENESS = 4  # a page is sparse if its views fill at most one in so many bytes

cdef uint64_t ALL_PAGES = <uint64_t>-1

cdef struct Chunk:
    uint64_t mapped  # a bit for each page
    uint64_t used  # a bit for each page that has a user, or that is reserved for a lane
    uint64_t freed  # a bit for each unused page that still has its memory
    uint16_t users[CHUNK_PAGES]  # a page's lane or reservation, and the views left behind in it

cdef struct ViewRange:
    size_t start, page_bits
    size_t cursors[LANES]  # the address of a lane's view, or of its next one if it is idle
    size_t ends[LANES]  # of their gaps
    unsigned idle, turn  # a bit for each lane; the counter of the lanes that leave a view behind
    size_t current, pause  # an index of `chunks`; the views until the next search for a page
    size_t count, mapped_bytes  # the views left behind; the pages of all chunks, without `spare`
    void *spare  # the pages of an empty chunk, or NULL
    uint64_t reserved  # the remaining pages of the current chunk
    size_t waiting[WAITING_CHUNKS]
    unsigned waiting_count
    Chunk *chunks[RANGE_CHUNKS]

cdef ViewRange views


# Consecutive pages of a chunk.
cdef struct Pages:
    uint64_t bits
    void *start
    size_t length


# The addresses between two views of a page.
cdef struct Gap:
    size_t start, end


cdef Pages pop_pages(size_t index, uint64_t *bits) noexcept:
    # Removes the lowest consecutive bits, of which there must be some.
    cdef uint64_t run = bits[0] & ~(bits[0] + (bits[0] & -bits[0]))
    cdef size_t page = index * CHUNK_PAGES + count_trailing_zeros(run)
    bits[0] ^= run
    return Pages(run, <void *>(views.start + (page << views.page_bits)),
                 <size_t>count_ones(run) << views.page_bits)


cdef bint map_pages(Pages pages) noexcept:
    cdef void *spare = views.spare if pages.bits == ALL_PAGES else NULL
    cdef int flags = MAP_PRIVATE | MAP_ANONYMOUS
    if spare == NULL and views.mapped_bytes:  # a program with few views touches few pages
        flags |= MAP_POPULATE
    cdef void *memory = map_memory(pages.start, pages.length, PROT_READ | PROT_WRITE, flags, -1, 0)
    if memory == pages.start:
        if spare == NULL:
            return True
        views.spare = NULL  # moving its pages saves a fault for each
        if mremap(spare, pages.length, pages.length, MOVE_TO_ADDRESS, memory) == memory:
            return True
        munmap(spare, pages.length)
    if memory != MAP_FAILED:
        munmap(memory, pages.length)
    return False


cdef bint has_lane(size_t page) noexcept:
    cdef unsigned lane
    for lane in range(LANES):
        if locate_page(views.ends[lane] - 1) == page:
            return True
    return False


cdef uint64_t reserve_chunk(size_t index) noexcept:
    # Returns the bits of the free and sparse pages, each of which has gained a user.
    cdef bint may_grow = (
        views.mapped_bytes < WASTED_BYTES_MAX + SPARSENESS * sizeof(View) * views.count)
    if views.chunks[index] == NULL and may_grow:
        views.chunks[index] = <Chunk *>calloc(1, sizeof(Chunk))
    cdef Chunk *chunk = views.chunks[index]
    if chunk == NULL:
        return 0
    cdef uint64_t missing = ~chunk.mapped if may_grow else 0, reserved = 0
    cdef Pages pages
    while missing:
        pages = pop_pages(index, &missing)
        if map_pages(pages):
            chunk.mapped |= pages.bits
            views.mapped_bytes += pages.length
    cdef size_t place, users_max = (<size_t>1 << views.page_bits) // (SPARSENESS * sizeof(View))
    for place in range(CHUNK_PAGES):
        if chunk.mapped >> place & 1 and chunk.users[place] <= users_max:
            if chunk.users[place] == 0 or not has_lane(index * CHUNK_PAGES + place):
                chunk.users[place] += 1
                reserved |= <uint64_t>1 << place
    chunk.used, chunk.freed = chunk.mapped, 0
    if chunk.used == 0:
        release_pages(index)
    return reserved


cdef Gap find_gap(size_t page) noexcept:
    # Returns the largest gap of a reserved page. Only a live view has its type in its header.
    cdef size_t start = views.start + (page << views.page_bits), address = start
    cdef size_t end = start + (<size_t>1 << views.page_bits)
    cdef Gap largest = Gap(0, 0)
    cdef void *kind
    while find_users(page)[0] > 1 and address + sizeof(View) <= end:
        kind = dsm_get_kind(<void *>address)
        if kind == <void *>FrozenDict or kind == <void *>FrozenList or kind == <void *>FrozenSet:
            if address > start + (largest.end - largest.start):
                largest = Gap(start, address)
            start = address + sizeof(View)
        address += sizeof(void *)
    return Gap(start, end) if end - start > largest.end - largest.start else largest


cdef Gap take_gap() noexcept:
    # Returns the next gap, whose page has the caller's lane as a user, or a gap at address 0.
    cdef size_t page
    cdef Gap gap
    for _ in range(RANGE_CHUNKS):
        while views.reserved:
            page = views.current * CHUNK_PAGES + count_trailing_zeros(views.reserved)
            views.reserved &= views.reserved - 1
            gap = find_gap(page)
            if gap.end - gap.start >= sizeof(View):
                return gap
            leave_page(page)
        views.current = (views.current + 1) % RANGE_CHUNKS
        views.reserved = reserve_chunk(views.current)
    views.pause = PAUSED_VIEWS
    return Gap(0, 0)


cdef void release_pages(size_t index) noexcept:
    # The pages between two used ones stay mapped, because a process can have only so many mappings.
    cdef Chunk *chunk = views.chunks[index]
    cdef Pages pages
    if chunk == NULL:
        return
    cdef uint64_t used = chunk.used
    cdef uint64_t inside = (used | -used) & ALL_PAGES >> count_leading_zeros(used | 1)
    cdef uint64_t outside = chunk.mapped & ~inside
    chunk.mapped &= inside
    chunk.freed &= inside
    while outside:
        pages = pop_pages(index, &outside)
        views.mapped_bytes -= pages.length
        if pages.bits == ALL_PAGES and views.spare == NULL:
            views.spare = pages.start
        else:
            munmap(pages.start, pages.length)
    while chunk.freed:
        pages = pop_pages(index, &chunk.freed)
        madvise(pages.start, pages.length, MADV_DONTNEED)
    if used == 0:
        views.chunks[index] = NULL
        free(chunk)


cdef void free_page(size_t index, uint64_t bit) noexcept:
    cdef Chunk *chunk = views.chunks[index]
    cdef size_t *oldest = &views.waiting[views.waiting_count % WAITING_CHUNKS]
    cdef bint is_waiting = chunk.freed != 0
    chunk.used ^= bit
    chunk.freed |= bit
    if chunk.used == 0:
        release_pages(index)
    elif not is_waiting:
        if oldest[0] != index:
            release_pages(oldest[0])
        oldest[0] = index
        views.waiting_count += 1


cdef inline uint16_t *find_users(size_t page) noexcept:
    return &views.chunks[page // CHUNK_PAGES].users[page % CHUNK_PAGES]


cdef inline size_t locate_page(size_t address) noexcept:
    return (address - views.start) >> views.page_bits


cdef inline void leave_page(size_t page) noexcept:
    cdef uint16_t *users = find_users(page)
    users[0] -= 1
    if users[0] == 0:
        free_page(page // CHUNK_PAGES, <uint64_t>1 << page % CHUNK_PAGES)


cdef PyObject *allocate_view(void *kind, Py_ssize_t count) noexcept:
    cdef unsigned lane
    cdef size_t address
    cdef Gap gap = Gap(0, 0)
    if not HAS_GIL:
        return dsm_allocate_object(kind)
    if views.idle:
        lane = count_trailing_zeros(views.idle)
        address = views.cursors[lane]
    else:
        views.turn += 1
        lane = views.turn % LANES
        address = views.cursors[lane] + sizeof(View)
    if address + sizeof(View) > views.ends[lane]:
        if not views.pause:
            gap = take_gap()
        if gap.start == 0:
            views.pause -= 1
            return dsm_allocate_object(kind)
    if not views.idle:  # the lane leaves its view behind
        find_users(locate_page(views.cursors[lane]))[0] += 1
        views.count += 1
    if gap.start:
        if views.ends[lane]:
            leave_page(locate_page(views.ends[lane] - 1))
        address, views.ends[lane] = gap.start, gap.end
    views.cursors[lane] = address
    views.idle &= ~(1 << lane)
    return dsm_start_object(memset(<void *>address, 0, sizeof(View)), kind)


cdef void free_view(void *view) noexcept:
    cdef size_t address = <size_t>view
    cdef unsigned lane
    for lane in range(LANES if HAS_GIL else 0):
        if views.cursors[lane] == address:
            dsm_clear_kind(view)
            views.cursors[lane] = address + sizeof(void *)
            views.idle |= 1 << lane
            return
    cdef size_t page = locate_page(address), index = page // CHUNK_PAGES
    if index >= RANGE_CHUNKS or views.chunks[index] == NULL or find_users(page)[0] == 0:
        dsm_free_view_later(view)
        return
    dsm_clear_kind(view)
    views.count -= 1
    leave_page(page)


cdef int prevent_reuse(tuple kinds) except -1:
    views.idle = (1 << LANES) - 1
    views.page_bits = count_trailing_zeros(mmap.PAGESIZE)
    # Linux places other mappings next to this library, and so far from half of its address.
    views.start = <size_t>&views >> views.page_bits + 1 << views.page_bits
    for kind in kinds:
        if kind.__basicsize__ != sizeof(View):
            raise SystemError(f"a {kind.__name__} must have the size of other views")
        dsm_set_allocator(kind, <void *>allocate_view, <void *>free_view)
    return 0


prevent_reuse((FrozenDict, FrozenList, FrozenSet))
