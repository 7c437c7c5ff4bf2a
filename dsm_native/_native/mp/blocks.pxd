# The classes of blocks.pyx, and the word that describes one part of a message.
cimport cython
from cpython.ref cimport PyObject
from libc.stdint cimport uint8_t, uint32_t, uint64_t


cdef extern from "os/os_block.h" nogil:
    ctypedef struct dsm_os_block:
        uint8_t *start
        uint8_t *twin
        uint64_t bytes

cdef extern from "mem/blocks.h" nogil:
    ctypedef struct dsm_atomic_u64:
        pass
    ctypedef struct dsm_block_shm:
        dsm_atomic_u64 bytes, epoch
    ctypedef struct dsm_blocks_shm:
        dsm_atomic_u64 count
        dsm_block_shm *blocks
    ctypedef struct dsm_holder:
        pass
    ctypedef struct dsm_blocks:
        dsm_blocks_shm *shared
        dsm_holder *holder
        int file
    const uint64_t DSM_BLOCK_BYTES_MIN, DSM_BLOCKS_TABLE_ALIGNMENT
    void dsm_blocks_drop(const dsm_blocks *table, uint64_t ticket) noexcept
    bint dsm_blocks_trim_due(const dsm_blocks *table) noexcept
    void dsm_blocks_trim(const dsm_blocks *table, bint is_complete) noexcept
    void dsm_blocks_end(const dsm_blocks *table, uint64_t start) noexcept

# A part's word has its size, then the index of its block plus 1 or else 0, and then these flags.
cdef enum:
    IS_LAST = 1
    IS_BYTES = 2  # the receiver needs a `bytes` object, and not a writable buffer
    BLOCK_SHIFT = 2
    BLOCK_MASK = 1023
    SIZE_SHIFT = 12


cdef inline uint64_t size_of(uint64_t word) noexcept:
    return word >> SIZE_SHIFT


cdef inline bint is_in_block(uint64_t word) noexcept:
    return (word >> BLOCK_SHIFT & BLOCK_MASK) != 0


cdef struct Mapping:
    dsm_os_block memory
    uint64_t epoch

cdef struct Account:  # the loans of one table in this process
    dsm_blocks table
    uint64_t count, size
    uint64_t waste      # the part of `size` that no buffer uses
    uint64_t trim_size  # the `size` at which the heap was last trimmed
    uint64_t resume_ns  # no loan starts before this time
    bint has_returned, has_refused  # whether a loan has ever ended, or been refused

cdef struct Ending:  # a closed queue that other processes still have
    dsm_blocks table
    uint64_t inode, start
    int watch
    Ending *next

cdef struct Holding:  # what the fork handler needs of a `Block`
    Mapping mapping
    Account *account
    PyObject *draft  # its block, while that may be sent without a copy
    Holding *previous
    Holding *next
    uint64_t waste
    uint32_t index
    bint is_held, is_lent


@cython.final
cdef class Blocks:
    cdef Account account
    cdef Mapping *mappings  # of the blocks that this process has used before, by index
    cdef Ending ending      # which is listed while it has a `start`
    cdef uint64_t inode
    cdef uint64_t bound     # of the process's loans, or 0 before the memory budget is read
    cdef bint is_limited, is_closed, has_drafts

    cdef list place(self, object message, bint may_release_gil)
    cdef Block expect(self, uint64_t word)
    cdef object copy_unclaimed(self, uint64_t word)
    cdef bint lacks_memory(self, uint64_t size, uint64_t copies) noexcept
    cdef bint has_file(self) noexcept
    cdef bint is_used(self) noexcept
    cdef void close(self) noexcept
    cdef void end_with(self, int watch, uint64_t start) noexcept
    cdef void read_budget(self) noexcept
    cdef Block take(self, uint64_t word, bint may_release_gil)
    cdef Block find_draft(self, const void *start, uint64_t size)


@cython.final
cdef class Block:
    cdef Holding holding
    cdef Blocks blocks
    cdef uint64_t word

    cdef void send(self, uint64_t ticket) noexcept
    cdef void claim(self, uint64_t ticket) noexcept
    cdef object deliver(self, bint may_release_gil)
    cdef bint map(self, bint is_new) noexcept nogil
    cdef bint lend(self) noexcept
    cdef void put_mapping_back(self) noexcept


cdef uint64_t describe_part(object part) except? 0
cdef object create_part(uint64_t word, char **target)
cdef object read_part(int descriptor, uint64_t offset, uint64_t word)
