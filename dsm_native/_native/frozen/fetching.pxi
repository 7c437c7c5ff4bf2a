# Part of frozen.pyx: reads from a file that is mapped without readahead.
#
# A page fault then reads one page, and waits for it. So a reader requests all pages that it is
# about to use. They arrive in few requests, and at the same time as those with their checksums.

cdef enum:
    REQUEST_BYTES = 1 << 17  # Linux may ignore the rest of a larger request
    FETCHED_BYTES_MAX = 1 << 23  # ahead of a reader. A larger array is read where it is used.
    FETCHED_ARRAYS_MAX = 1 << 16

cdef size_t page_bytes = mmap.PAGESIZE


cdef void request_pages(const uint8_t *start, uint64_t length) noexcept nogil:
    cdef size_t address = <size_t>start & ~(page_bytes - 1), end = <size_t>start + length
    while address < end:
        madvise(<void *>address, min(end - address, <size_t>REQUEST_BYTES), MADV_WILLNEED)
        address += REQUEST_BYTES


cdef uint64_t fetch_blocks(Image image, uint64_t first, uint64_t end) noexcept:
    # Requests some blocks with their checksums, and returns the first block that it has left out.
    end = min(end, first + (FETCHED_BYTES_MAX >> BLOCK_BITS))
    cdef uint64_t start = first << BLOCK_BITS
    request_pages(image.base + start, min(end << BLOCK_BITS, image.length) - start)
    request_pages(image.base + image.length + 8 * first, 8 * (end - first))
    return end


cdef int fetch_elements(Image image, uint64_t start, uint64_t length) except -1:
    # For the elements of an array, which a read does not verify.
    if image.fetched is None or length > FETCHED_BYTES_MAX or start in image.fetched:
        return 0
    if len(image.fetched) >= FETCHED_ARRAYS_MAX:
        image.fetched.clear()
    image.fetched.add(start)
    request_pages(image.base + start, length)
    return 0


def fetch_buffer(data):
    """Start to read the pages of a contiguous buffer from the disk."""
    with memoryview(data) as view:
        request_pages(get_address(view), view.nbytes)
