# The native parts of arrays/memory_files.py.
#
# Extent N of a file has two lock bytes. Each user holds a read lock on byte 2N, and the creator
# also on byte 2N + 1. The locks belong to open file descriptions, and say nothing about the data at
# those offsets. A file with several extents ends with one byte for each, in reverse order, which is
# set before the extent is freed.
cimport cython
from cpython.buffer cimport PyBUF_STRIDES, PyBuffer_Release, PyObject_GetBuffer
from cpython.exc cimport PyErr_SetFromErrno
from libc.errno cimport errno
from libc.stdint cimport uint64_t
from libc.string cimport memset, strerror
from posix.fcntl cimport F_RDLCK, F_UNLCK, F_WRLCK, O_CLOEXEC, O_RDONLY, fcntl, flock, open
from posix.stat cimport fstat, struct_stat
from posix.unistd cimport _SC_PAGESIZE, close, pread, pwrite, sysconf


cdef extern from "os/os_filter.h" nogil:
    enum: DSM_OS_CALL_CHOWN
    bint dsm_os_may_call(int call) noexcept


cdef extern from "os/os_linux_memory.h" nogil:
    uint64_t dsm_os_linux_memory_available(uint64_t wanted) noexcept


cdef extern from "os/os_memory_file.h" nogil:
    void dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t length) noexcept


cdef extern from "<fcntl.h>":
    enum:
        F_OFD_GETLK
        F_OFD_SETLK


cdef extern from "<sys/ioctl.h>" nogil:
    int ioctl(int number, unsigned long request, ...)


# The argument of PAGEMAP_SCAN, which the headers have only from Linux 6.7 on.
cdef struct PageScan:
    uint64_t size, flags, start, end, walk_end, found, found_max, pages_max
    uint64_t inverted, required, any_of, returned

cdef enum:
    PAGE_IS_FILE = 4
    PAGE_IS_USED = 8 | 16  # present or swapped
    ENTRIES_PER_READ = 512

cdef unsigned long PAGEMAP_SCAN_REQUEST = 0xC0606610


cdef extern from "<sys/prctl.h>":
    enum:
        PR_GET_DUMPABLE
    int prctl(int option, ...)


cdef extern from "<sys/mman.h>":
    enum:
        MFD_CLOEXEC
    int memfd_create(const char *name, unsigned int flags)


cdef extern from "<sys/vfs.h>" nogil:
    struct struct_statfs "statfs":
        long f_type
    int statfs(const char *path, struct_statfs *result)


cdef extern from "<sys/stat.h>" nogil:
    enum:
        AT_FDCWD
        AT_STATX_FORCE_SYNC
        STATX_BASIC_STATS
        STATX_BTIME
    struct statx_timestamp:
        long long tv_sec
        unsigned tv_nsec
    struct struct_statx "statx":
        unsigned stx_mask
        statx_timestamp stx_btime
    int statx(int folder, const char *path, int flags, unsigned mask, struct_statx *result)


cdef extern from "Python.h":
    bytes PyUnicode_EncodeFSDefault(str path)


cdef int request_lock(int number, int command, short kind, long start, long length) noexcept nogil:
    # Returns the resulting kind of lock, or -1 with errno.
    cdef flock request
    memset(&request, 0, sizeof(request))
    request.l_type, request.l_start, request.l_len = kind, start, length
    return -1 if fcntl(number, command, &request) < 0 else request.l_type


@cython.final
cdef class OwnedDescriptor:
    """Closes a descriptor when it is freed, without Python code, in which Ctrl-C would be lost.

    A daemon may have closed all descriptors and reused the number. It then stays open.
    """

    cdef readonly int number
    cdef struct_stat file

    def __cinit__(self, int number):
        self.number = number
        if fstat(number, &self.file) < 0:
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        if is_open(self.number, &self.file):
            close(self.number)

    def is_open(self):
        """Return whether the number still refers to the original file."""
        return is_open(self.number, &self.file)

    def pin(self, long index, bint is_creator=False):
        """Protect an extent until this description has neither a descriptor nor a mapping."""
        if request_lock(self.number, F_OFD_SETLK, F_RDLCK, 2 * index, 1 + is_creator) < 0:
            PyErr_SetFromErrno(OSError)

    def unpin(self, long index):
        """Undo `pin`, in all processes that share this description."""
        request_lock(self.number, F_OFD_SETLK, F_UNLCK, 2 * index, 2)

    def is_pinned_by_creator(self, long index):
        """Return whether the creator's mapping of an extent exists, or a forked copy of it."""
        return request_lock(self.number, F_OFD_GETLK, F_WRLCK, 2 * index + 1, 1) == F_RDLCK

    def is_freed(self, long index):
        """Return whether `free_unless_pinned` has started to free an extent."""
        cdef char mark = 0
        if pread(self.number, &mark, 1, self.file.st_size - 1 - index) < 0:
            PyErr_SetFromErrno(OSError)
        return mark != 0

    cpdef bint free_unless_pinned(self, long index, uint64_t length) noexcept:
        """Return an extent's memory to the system. Return False if it is still in use."""
        cdef char mark = 1
        if not is_open(self.number, &self.file):
            return True
        if request_lock(self.number, F_OFD_SETLK, F_WRLCK, 2 * index, 1) < 0:
            return False
        if pwrite(self.number, &mark, 1, self.file.st_size - 1 - index) == 1:
            dsm_os_memory_file_discard(self.number, <uint64_t>index * length, length)
        request_lock(self.number, F_OFD_SETLK, F_UNLCK, 2 * index, 1)
        return True


cdef bint is_open(int number, const struct_stat *file) noexcept:
    cdef struct_stat now
    return fstat(number, &now) == 0 and now.st_ino == file.st_ino and now.st_dev == file.st_dev


@cython.no_gc
cdef class ExtentFinalizer:
    """Frees an extent when it is dropped. If the extent is in use, adds its index to `pending`."""

    cdef OwnedDescriptor descriptor
    cdef long index
    cdef uint64_t length
    cdef set pending

    def __cinit__(self, OwnedDescriptor descriptor not None, long index, uint64_t length,
                  set pending not None):
        self.descriptor, self.index, self.length, self.pending = descriptor, index, length, pending

    def __dealloc__(self):
        if self.length and not self.descriptor.free_unless_pinned(self.index, self.length):
            self.pending.add(self.index)


def are_descriptors_hidden():
    """Return whether /proc hides this process's descriptors, as it does after a change of user."""
    return prctl(PR_GET_DUMPABLE, 0, 0, 0, 0) != 1


def find_address(array):
    """Return the address of the first element of a buffer with any strides and element type."""
    cdef Py_buffer view
    PyObject_GetBuffer(array, &view, PyBUF_STRIDES)
    PyBuffer_Release(&view)
    return <size_t>view.buf


def has_written_pages(uint64_t address, uint64_t size):
    """Return whether a range of a private mapping has a page that no longer belongs to its file."""
    cdef uint64_t page_bytes = sysconf(_SC_PAGESIZE)
    cdef uint64_t first = address // page_bytes, end = (address + size - 1) // page_bytes + 1
    cdef uint64_t found[3]
    cdef PageScan scan = PageScan(
        sizeof(PageScan), 0, first * page_bytes, end * page_bytes, 0, <size_t>&found[0], 1, 1,
        PAGE_IS_FILE, PAGE_IS_FILE, PAGE_IS_USED, PAGE_IS_USED)
    cdef int count, pagemap = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC)
    if pagemap < 0:  # a sandbox may lack this file
        return False
    count = ioctl(pagemap, PAGEMAP_SCAN_REQUEST, &scan)  # it skips unused ranges and huge pages
    if count < 0:
        count = read_written_page(pagemap, first, end)
    close(pagemap)
    return count > 0


cdef bint read_written_page(int pagemap, uint64_t page, uint64_t end) noexcept:
    # The top three bits of an entry mean present, swapped and file-backed.
    cdef uint64_t entries[ENTRIES_PER_READ]
    cdef Py_ssize_t index, length
    while page < end:
        length = pread(pagemap, entries, 8 * min(end - page, <uint64_t>ENTRIES_PER_READ), 8 * page)
        if length < 8:
            return False
        for index in range(length // 8):
            if entries[index] >> 62 and not entries[index] >> 61 & 1:
                return True
        page += length // 8
    return False


def read_available_bytes(uint64_t wanted):
    """Return the free memory of the machine and control groups. It is exact below `wanted`."""
    return dsm_os_linux_memory_available(wanted)


def may_chown():
    """Return whether this thread's seccomp filter lets it survive `fchown` and `fchownat`."""
    return dsm_os_may_call(DSM_OS_CALL_CHOWN)


cdef dict file_system_types = {}  # by device


cpdef uint64_t read_file_system_type(str path, object device) except? 0:
    """Return the magic number of a file's file system, or 0. `device` is the file's `st_dev`."""
    cdef struct_statfs result
    cdef const char *name
    cdef int status
    known = file_system_types.get(device)
    if known is None:
        encoded = PyUnicode_EncodeFSDefault(path)
        name = encoded
        with nogil:
            status = statfs(name, &result)
        if status < 0:
            return 0
        known = file_system_types[device] = <uint64_t>result.f_type & <uint64_t>0xFFFFFFFFU
    return known


def open_memfd(str name not None):
    """Return the descriptor of a new memory file. The `os` of some conda builds cannot do this."""
    cdef bytes encoded = name.encode()
    cdef int number = memfd_create(encoded, MFD_CLOEXEC)
    cdef int code = errno
    if number < 0:
        raise OSError(code, f"memfd_create failed: {strerror(code).decode(errors='replace')}")
    return number


def is_on_nfs(str path not None, device):
    """Return whether a file is on NFS. `device` is the file's `st_dev`."""
    return read_file_system_type(path, device) == 0x6969


def read_birth_time(str path not None):
    """Return when a file was created, in nanoseconds, or 0 if the system does not report that."""
    cdef struct_statx result
    cdef bytes encoded = PyUnicode_EncodeFSDefault(path)
    cdef const char *name = encoded
    cdef int status
    with nogil:
        status = statx(AT_FDCWD, name, 0, STATX_BTIME, &result)
    if status < 0 or not result.stx_mask & STATX_BTIME:
        return 0
    return result.stx_btime.tv_sec * 1_000_000_000 + result.stx_btime.tv_nsec


def fetch_status(str path not None):
    """Replace the cached status of a file by that on its server."""
    cdef struct_statx result
    cdef bytes encoded = PyUnicode_EncodeFSDefault(path)
    cdef const char *name = encoded
    cdef int status
    with nogil:
        status = statx(AT_FDCWD, name, AT_STATX_FORCE_SYNC, STATX_BASIC_STATS, &result)
    if status < 0:
        PyErr_SetFromErrno(OSError)
