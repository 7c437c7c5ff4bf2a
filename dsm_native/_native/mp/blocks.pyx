# The binding of csrc/mem/blocks.h: moves the large parts of a message with a single copy.
#
# The sender copies a part into a block. The receiver claims the block and uses it in place, as a
# *loan*, which ends with its last view. A receiver that may not have another loan copies the part,
# and a sender that gets no block leaves the part in its message. Neither ever waits.
#
#   I  a loan behaves as private memory. Before any fork, each one is detached: it becomes private
#      memory at the same address. No loan starts until the fork is over, or where a detach fails
#   I  a `Block` owns its mapping, and returns it to `Blocks.mappings` for the next use. A mapping
#      counts in the RSS, so few stay for the blocks that other processes hold
#   I  `guard` protects the loans, those mappings and the endings. Its holder never waits for the
#      GIL
#   I  a forked child holds none of its parent's blocks, because a state names the process
#
# Any thread may use a `Blocks`. A `Block` that is no loan belongs to one thread.
# cython: auto_pickle=False
cimport cython
from cpython.buffer cimport (
    PyBUF_ANY_CONTIGUOUS, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer,
)
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_SetFromErrno
from dsm_native._native.gil cimport is_long_work
from libc.stdint cimport UINT64_MAX
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy, memset
from libcpp cimport bool as cbool

from dsm_native import exceptions


cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    int pthread_mutex_init(pthread_mutex_t *mutex, const void *attributes) noexcept
    int pthread_mutex_lock(pthread_mutex_t *mutex) noexcept
    int pthread_mutex_unlock(pthread_mutex_t *mutex) noexcept
    int pthread_atfork(void (*before)() noexcept nogil, void (*in_parent)() noexcept nogil,
                       void (*in_child)() noexcept nogil) noexcept

cdef extern from "base/copy.h" nogil:
    void dsm_copy_value(void *shared, const void *source, size_t size) noexcept

cdef extern from "os/os_block.h" nogil:
    cbool dsm_os_block_is_allowed() noexcept
    cbool dsm_os_block_map(int file, uint64_t offset, uint64_t size, dsm_os_block *out) noexcept
    void dsm_os_block_unmap(dsm_os_block *block) noexcept
    cbool dsm_os_block_back(int file, uint64_t offset, const dsm_os_block *block) noexcept
    void dsm_os_block_populate(const dsm_os_block *block) noexcept
    void dsm_os_block_discard(const dsm_os_block *block) noexcept
    cbool dsm_os_block_detach(dsm_os_block *block) noexcept
    cbool dsm_os_block_can_detach(int file) noexcept

cdef extern from "os/os_budget.h" nogil:
    ctypedef struct dsm_os_budget:
        uint64_t machine, limit, high, free
    dsm_os_budget dsm_os_budget_read() noexcept

cdef extern from "os/os_memory_file.h" nogil:
    int dsm_os_memory_file_open() noexcept
    cbool dsm_os_memory_file_read(int file, uint64_t offset, void *target, uint64_t size) noexcept
    void dsm_os_memory_file_prepare(void *target, uint64_t size) noexcept
    uint64_t dsm_os_memory_file_identify(int file) noexcept
    int dsm_os_memory_file_duplicate(int file) noexcept
    cbool dsm_os_event_is_gone(int watch) noexcept

cdef extern from "os/os_heap.h" nogil:
    void dsm_os_heap_trim() noexcept

cdef extern from "mem/blocks.h" nogil:
    const uint32_t DSM_BLOCKS
    uint8_t *dsm_os_map(int descriptor, uint64_t offset, uint64_t size, cbool shared) noexcept
    void dsm_os_unmap(uint8_t *start, uint64_t size) noexcept
    uint64_t dsm_load_relaxed_u64(const dsm_atomic_u64 *word) noexcept
    void dsm_os_prefault(uint8_t *start, uint64_t size) noexcept
    void dsm_os_close(int descriptor) noexcept
    uint64_t dsm_os_monotonic_ns() noexcept
    uint64_t dsm_block_offset(uint32_t index) noexcept
    uint32_t dsm_blocks_take(const dsm_blocks *table, uint64_t size, cbool *is_new) noexcept
    void dsm_blocks_send(const dsm_blocks *table, uint32_t index, uint64_t ticket) noexcept
    cbool dsm_blocks_claim(const dsm_blocks *table, uint32_t index, uint64_t ticket) noexcept
    void dsm_blocks_release(const dsm_blocks *table, uint32_t index, cbool is_empty) noexcept
    cbool dsm_blocks_holds(const dsm_blocks *table, uint32_t index) noexcept
    cbool dsm_blocks_is_lent(const dsm_blocks *table, uint32_t index) noexcept
    cbool dsm_blocks_may_idle(const dsm_blocks *table, uint32_t index, uint64_t bound) noexcept

cdef enum:
    LOAN_BYTES_MAX = 1 << 30  # of one process, which a fork must copy
    LOAN_SHARE = 4  # they also take at most this part of the memory budget
    # A receiver that retains all items gains nothing, so its loans stop at both of these.
    FIRST_LOANS = 2
    FIRST_LOAN_BYTES = 32 << 20
    WASTE_SHARE = 16  # of further loans, which may lie beyond the ends of their buffers
    WASTE_BYTES = 4 << 20
    # The retained mappings of blocks that other processes hold may reach either of these.
    LENT_MAPPINGS = 2
    LENT_MAPPING_BYTES = 16 << 20
    TRIM_STEP_BYTES = 16 << 20  # of new loans, for which the heap returns its free memory
    ENDING_CHECK_NS = 10_000_000
    PAUSE_FACTOR = 20  # a detach costs several copies, so loans pause for this multiple of its time
    IDLE_SHARE = 4  # under a limit, a block that exceeds this part of the free memory is emptied
    CHECKED_BYTES_MIN = 8 << 20  # reading the budget would slow down smaller messages
    SPARE_BYTES = 8 << 20  # the program's code counts as free, but must stay in memory

cdef pthread_mutex_t guard
cdef dsm_holder holder
cdef Holding *loans = NULL
cdef uint64_t lent_bytes = 0
cdef int forks = 0  # that are in progress
cdef Ending *endings = NULL
cdef uint64_t checked_ns = 0  # when the endings were last checked
cdef bint has_probed = False, is_detachable = False


# ---- the loans of the process; the first four functions need `guard` -----------------------------

cdef bint can_detach() noexcept nogil:
    # QEMU's user mode cannot, so its forks would share a loan.
    global has_probed, is_detachable
    cdef int file = -1 if has_probed else dsm_os_memory_file_open()
    if file >= 0:
        has_probed, is_detachable = True, dsm_os_block_can_detach(file)
        dsm_os_close(file)
    return is_detachable


cdef void unmap_lent(const dsm_blocks *table, Mapping *mappings) noexcept nogil:
    cdef uint64_t count = 0, size = 0
    cdef uint32_t index
    for index in range(DSM_BLOCKS):
        if mappings[index].memory.start != NULL and dsm_blocks_is_lent(table, index):
            count, size = count + 1, size + mappings[index].memory.bytes
            if count > LENT_MAPPINGS and size > LENT_MAPPING_BYTES:
                dsm_os_block_unmap(&mappings[index].memory)
                mappings[index].epoch = 0


cdef void start_loan(Holding *loan) noexcept nogil:
    global loans, lent_bytes
    loan.previous, loan.next, loan.is_lent = NULL, loans, True
    if loans != NULL:
        loans.previous = loan
    loans = loan
    lent_bytes += loan.mapping.memory.bytes
    loan.account.size += loan.mapping.memory.bytes
    loan.account.count += 1
    loan.account.waste += loan.waste


cdef void end_loan(Holding *loan) noexcept nogil:
    global loans, lent_bytes
    if loan.previous == NULL:
        loans = loan.next
    else:
        loan.previous.next = loan.next
    if loan.next != NULL:
        loan.next.previous = loan.previous
    loan.is_lent, loan.draft = False, NULL
    lent_bytes -= loan.mapping.memory.bytes
    loan.account.size -= loan.mapping.memory.bytes
    loan.account.count -= 1
    loan.account.waste -= loan.waste


cdef void detach_loans() noexcept nogil:
    global forks
    cdef Holding *loan
    cdef uint64_t start_ns
    pthread_mutex_lock(&guard)
    forks += 1
    while loans != NULL:
        loan = loans
        end_loan(loan)
        loan.mapping.epoch = 0  # the mapping is of no use to a later holder
        start_ns = dsm_os_monotonic_ns()
        if dsm_os_block_detach(&loan.mapping.memory):
            loan.is_held = False
            dsm_blocks_release(&loan.account.table, loan.index, True)
        loan.account.resume_ns = (max(loan.account.resume_ns, start_ns)
                                  + PAUSE_FACTOR * (dsm_os_monotonic_ns() - start_ns))
    pthread_mutex_unlock(&guard)


cdef void continue_in_parent() noexcept nogil:
    global forks
    pthread_mutex_lock(&guard)
    forks -= 1
    pthread_mutex_unlock(&guard)


def end_loans():
    """Make all loans private memory. Unlike a block, that is freed when the process exits."""
    with nogil:
        detach_loans()
        continue_in_parent()


cdef uint64_t generation = 0  # changes in a forked child, whose inherited mappings have no pages


cdef void continue_in_child() noexcept nogil:
    global forks, generation
    pthread_mutex_init(&guard, NULL)
    memset(&holder, 0, sizeof(holder))
    forks, generation = 0, generation + 1


pthread_mutex_init(&guard, NULL)
if pthread_atfork(detach_loans, continue_in_parent, continue_in_child):
    raise MemoryError("cannot register a fork handler")


# ---- the end of a queue --------------------------------------------------------------------------
#
# A retained array keeps its whole file alive, with the unread messages. Its process therefore frees
# those once no process has the queue. It checks that whenever it drops a queue or a block.

cdef void check_endings(Ending *cancelled) noexcept:
    global checked_ns
    cdef Ending **link = &endings
    cdef Ending *ending
    cdef bint is_open
    pthread_mutex_lock(&guard)
    checked_ns = dsm_os_monotonic_ns()
    while (ending := link[0]) != NULL:
        is_open = dsm_os_memory_file_identify(ending.table.file) == ending.inode
        if is_open and dsm_os_event_is_gone(ending.watch):
            dsm_blocks_end(&ending.table, ending.start)
        elif is_open and ending != cancelled:
            link = &ending.next
            continue
        link[0], ending.start = ending.next, 0
        if is_open:
            dsm_os_close(ending.watch)
            dsm_os_close(ending.table.file)
    pthread_mutex_unlock(&guard)


# ---- parts ---------------------------------------------------------------------------------------

cdef uint64_t describe_part(object part) except? 0:
    # Returns the word of `bytes`, of another contiguous buffer, or of a result of `Blocks.place`.
    cdef Py_buffer view
    if type(part) is bytes:
        return <uint64_t>len(<bytes>part) << SIZE_SHIFT | IS_BYTES
    if type(part) is Block:
        return (<Block>part).word
    PyObject_GetBuffer(part, &view, PyBUF_ANY_CONTIGUOUS)
    cdef uint64_t word = <uint64_t>view.len << SIZE_SHIFT
    PyBuffer_Release(&view)
    return word | (IS_BYTES if type(part) is memoryview and type(part.obj) is bytes else 0)


cdef object create_part(uint64_t word, char **target):
    # Returns private memory for a part, which the caller must fill.
    cdef object part
    if word & IS_BYTES:
        part = PyBytes_FromStringAndSize(NULL, size_of(word))
        target[0] = PyBytes_AS_STRING(part)
    else:
        part = PyByteArray_FromStringAndSize(NULL, size_of(word))
        target[0] = PyByteArray_AS_STRING(part)
    return part


cdef object read_part(int descriptor, uint64_t offset, uint64_t word):
    cdef char *target
    part = create_part(word, &target)
    if not dsm_os_memory_file_read(descriptor, offset, target, size_of(word)):
        PyErr_SetFromErrno(OSError)
    return part


cdef inline uint32_t index_of(uint64_t word) noexcept:
    return <uint32_t>(word >> BLOCK_SHIFT & BLOCK_MASK) - 1


@cython.final
@cython.no_gc
cdef class Blocks:
    """The blocks of a memory file whose table is at `offset`. The caller owns the descriptor."""

    def __cinit__(self, int descriptor, uint64_t offset):
        cdef uint8_t *start = dsm_os_map(descriptor, offset, sizeof(dsm_blocks_shm), True)
        if start == NULL:
            PyErr_SetFromErrno(OSError)
        self.account.table = dsm_blocks(<dsm_blocks_shm *>start, &holder, descriptor)
        self.inode = dsm_os_memory_file_identify(descriptor)

    def __dealloc__(self):
        self.close()
        if self.ending.start:
            check_endings(&self.ending)
        if self.account.table.shared != NULL:
            dsm_os_unmap(<uint8_t *>self.account.table.shared, sizeof(dsm_blocks_shm))

    cdef void close(self) noexcept:
        # The descriptor may be closed after this. The loans stay.
        cdef uint32_t index
        pthread_mutex_lock(&guard)
        cdef Mapping *mappings = self.mappings
        self.mappings, self.is_closed, self.account.table.file = NULL, True, -1
        pthread_mutex_unlock(&guard)
        for index in range(0 if mappings == NULL else DSM_BLOCKS):
            dsm_os_block_unmap(&mappings[index].memory)
        free(mappings)

    cdef void end_with(self, int watch, uint64_t start) noexcept:
        # Frees the file from `start` on once the event counter is gone. This takes over `watch`.
        global endings
        self.ending = Ending(self.account.table, self.inode, start, watch, NULL)
        self.ending.table.file = dsm_os_memory_file_duplicate(self.account.table.file)
        if self.ending.table.file < 0:
            self.ending.start = 0
            dsm_os_close(watch)
            return
        pthread_mutex_lock(&guard)
        self.ending.next, endings = endings, &self.ending
        pthread_mutex_unlock(&guard)
        check_endings(NULL)

    cdef bint has_file(self) noexcept:
        # A daemon closes all descriptors, and their numbers are reused.
        return dsm_os_memory_file_identify(self.account.table.file) == self.inode

    cdef bint is_used(self) noexcept:
        return dsm_load_relaxed_u64(&self.account.table.shared.count) != 0

    cdef void read_budget(self) noexcept:
        cdef dsm_os_budget budget = dsm_os_budget_read()
        self.is_limited = budget.limit != UINT64_MAX
        self.bound = min(min(budget.machine, budget.limit, budget.high) // LOAN_SHARE,
                         <uint64_t>LOAN_BYTES_MAX)

    cdef bint lacks_memory(self, uint64_t size, uint64_t copies) noexcept:
        # Returns whether so many copies of a large message would exceed a memory limit.
        if size < CHECKED_BYTES_MIN:
            return False
        if not self.bound:
            self.read_budget()
        return self.is_limited and dsm_os_budget_read().free < copies * size + SPARE_BYTES

    cdef Block expect(self, uint64_t word):
        # Returns the block that a part's word names. It is not claimed yet.
        cdef Block block = Block.__new__(Block)
        block.blocks, block.word = self, word
        block.holding.account, block.holding.index = &self.account, index_of(word)
        if not self.bound:
            self.read_budget()
        return block

    cdef Block take(self, uint64_t word, bint may_release_gil):
        # Returns a mapped block for a part, or None.
        cdef cbool is_new, is_mapped
        if self.is_closed or not dsm_os_block_is_allowed():
            return None
        cdef Block block = self.expect(word)
        cdef uint32_t index = dsm_blocks_take(&self.account.table, size_of(word), &is_new)
        if index == DSM_BLOCKS:
            return None
        block.word |= (index + 1) << BLOCK_SHIFT
        block.holding.index, block.holding.is_held = index, True
        if may_release_gil and is_new:
            with nogil:
                is_mapped = block.map(True)
        else:
            is_mapped = block.map(is_new)
        if is_new and not is_mapped:
            block.holding.is_held = False
            dsm_blocks_release(&self.account.table, index, True)
        return block if is_mapped else None

    cdef Block find_draft(self, const void *start, uint64_t size):
        # Ends the loan of the draft that is exactly this memory, and returns it.
        cdef PyObject *draft = NULL
        pthread_mutex_lock(&guard)
        cdef Holding *loan = loans
        while loan != NULL and loan.mapping.memory.start != start:
            loan = loan.next
        if loan != NULL and loan.draft != NULL and loan.account == &self.account and (
                size_of((<Block>loan.draft).word) == size):
            draft, self.account.has_returned = loan.draft, True
            end_loan(loan)
        pthread_mutex_unlock(&guard)
        return None if draft == NULL else <Block>draft

    cdef list place(self, object message, bint may_release_gil):
        # Returns the parts of a message, with a `Block` in place of each that has got one.
        cdef list parts = [message] if type(message) is bytes else list(message)
        cdef Py_buffer view
        cdef Py_ssize_t index
        cdef Block block
        for index in range(len(parts)):
            word = describe_part(parts[index])
            if size_of(word) < DSM_BLOCK_BYTES_MIN:
                continue
            PyObject_GetBuffer(parts[index], &view, PyBUF_ANY_CONTIGUOUS)
            try:
                block = self.find_draft(view.buf, view.len) if self.has_drafts else None
                if block is None and (block := self.take(word, may_release_gil)) is not None:
                    if may_release_gil and is_long_work(view.len):
                        with nogil:
                            dsm_copy_value(block.holding.mapping.memory.start, view.buf, view.len)
                    else:
                        dsm_copy_value(block.holding.mapping.memory.start, view.buf, view.len)
            finally:
                PyBuffer_Release(&view)
            if block is not None:
                parts[index] = block
        return parts

    cdef object copy_unclaimed(self, uint64_t word):
        # Returns a private copy of a part, and leaves its block as it is.
        return read_part(self.account.table.file, dsm_block_offset(index_of(word)), word)

    def create_draft(self, uint64_t size):
        """Return a writable buffer that a message takes along without a copy, or None.

        The caller must not use it once it has been sent.
        """
        cdef Block block = self.take(size << SIZE_SHIFT, True)
        if block is None:
            return None
        self.has_drafts, block.holding.draft = True, <PyObject *>block
        return block if block.lend() else None


@cython.final
@cython.no_gc
cdef class Block:
    """One part of a message in a block. As a loan, it is a writable buffer."""

    def __dealloc__(self):
        cdef Holding *own = &self.holding
        if self.blocks is None:
            return
        pthread_mutex_lock(&guard)
        if own.is_lent:
            own.account.has_returned = True
            end_loan(own)
        pthread_mutex_unlock(&guard)
        cdef bint is_emptied = (
            own.is_held and own.mapping.memory.start != NULL
            and dsm_blocks_holds(&own.account.table, own.index)
            and (self.blocks.is_closed
                 or not dsm_blocks_may_idle(&own.account.table, own.index, self.blocks.bound)
                 or self.blocks.lacks_memory(own.mapping.memory.bytes, IDLE_SHARE)))
        if is_emptied:
            dsm_os_block_discard(&own.mapping.memory)
            own.mapping.epoch = 0
        self.put_mapping_back()
        if own.is_held:
            dsm_blocks_release(&own.account.table, own.index, is_emptied)
        if endings != NULL and dsm_os_monotonic_ns() - checked_ns > ENDING_CHECK_NS:
            check_endings(NULL)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.holding.mapping.memory.start, size_of(self.word), 0,
                          flags)

    def __len__(self):
        return size_of(self.word)

    cdef bint map(self, bint is_new) noexcept nogil:
        # Maps the held block, and gives a new one its pages.
        cdef Holding *own = &self.holding
        cdef dsm_os_block *memory = &own.mapping.memory
        cdef dsm_block_shm *shared = &own.account.table.shared.blocks[own.index]
        cdef uint64_t epoch = dsm_load_relaxed_u64(&shared.epoch) + (generation << 48)
        cdef uint64_t offset = dsm_block_offset(own.index)
        cdef int file = own.account.table.file
        pthread_mutex_lock(&guard)
        if self.blocks.mappings != NULL:
            own.mapping = self.blocks.mappings[own.index]
            memset(&self.blocks.mappings[own.index], 0, sizeof(Mapping))
            if own.mapping.epoch != epoch:  # only a new mapping adds to the RSS
                unmap_lent(&own.account.table, self.blocks.mappings)
        pthread_mutex_unlock(&guard)
        if own.mapping.epoch == epoch:
            return True
        dsm_os_block_unmap(memory)
        if not dsm_os_block_map(file, offset, dsm_load_relaxed_u64(&shared.bytes), memory):
            return False
        if is_new and not dsm_os_block_back(file, offset, memory):
            dsm_os_block_discard(memory)
            dsm_os_block_unmap(memory)
            return False
        dsm_os_block_populate(memory)
        own.mapping.epoch = epoch
        return True

    cdef void put_mapping_back(self) noexcept:
        cdef Mapping unused = self.holding.mapping
        cdef Mapping *place
        pthread_mutex_lock(&guard)
        if unused.epoch and unused.memory.start != NULL and not self.blocks.is_closed and not forks:
            if self.blocks.mappings == NULL:
                self.blocks.mappings = <Mapping *>calloc(DSM_BLOCKS, sizeof(Mapping))
            if self.blocks.mappings != NULL:
                place = &self.blocks.mappings[self.holding.index]
                place[0], unused = unused, place[0]
        pthread_mutex_unlock(&guard)
        dsm_os_block_unmap(&unused.memory)

    cdef bint lend(self) noexcept:
        cdef Account *account = self.holding.account
        cdef uint64_t size = self.holding.mapping.memory.bytes
        cdef uint64_t waste = size - size_of(self.word)
        pthread_mutex_lock(&guard)
        cdef bint is_first = account.count < FIRST_LOANS
        cdef bint is_lent = (
            not forks and can_detach() and dsm_os_monotonic_ns() >= account.resume_ns
            and lent_bytes + size <= self.blocks.bound
            and (is_first or account.has_returned or account.size + size <= FIRST_LOAN_BYTES)
            and (is_first
                 or account.waste + waste <= WASTE_BYTES + (account.size + size) // WASTE_SHARE))
        if is_lent:
            self.holding.waste = waste
            start_loan(&self.holding)
        account.has_refused |= not is_lent
        # Loans do not reuse the heap memory of earlier copies, which would add to the peak.
        cdef bint trims = (account.has_returned and account.has_refused
                           and account.size >= account.trim_size + TRIM_STEP_BYTES)
        if trims:
            account.trim_size = account.size
        pthread_mutex_unlock(&guard)
        if trims:
            dsm_os_heap_trim()
        return is_lent

    cdef void send(self, uint64_t ticket) noexcept:
        self.holding.is_held = False
        dsm_blocks_send(&self.holding.account.table, self.holding.index, ticket)

    cdef void claim(self, uint64_t ticket) noexcept:
        self.holding.is_held = dsm_blocks_claim(&self.holding.account.table, self.holding.index,
                                                ticket)

    cdef object deliver(self, bint may_release_gil):
        # Returns the part of a claimed block: this object as a loan, or else a private copy.
        cdef char *target
        cdef uint64_t size = size_of(self.word)
        if not self.holding.is_held:
            raise exceptions.CorruptError(
                "cannot read a large item: its block of shared memory has been reused, as after a "
                "stray write or a fork within its put; the item is lost")
        if not (dsm_os_block_is_allowed() and self.map(False)):
            return self.blocks.copy_unclaimed(self.word)
        if not self.word & IS_BYTES and self.lend():
            return self
        part = create_part(self.word, &target)
        if is_long_work(size):
            dsm_os_memory_file_prepare(target, size)
        else:
            dsm_os_prefault(<uint8_t *>target, size)
        if may_release_gil and is_long_work(size):
            with nogil:
                memcpy(target, self.holding.mapping.memory.start, size)
        else:
            memcpy(target, self.holding.mapping.memory.start, size)
        return part
