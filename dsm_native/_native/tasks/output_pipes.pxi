# Reads the pipes behind a worker's descriptors 1 and 2. worker_endpoint.pyx includes this file.
#
# Compiled code may write to them while it holds the GIL, so the reader never takes the GIL and
# never stops. It only slows down while its backlog is large. nodes/capture.py delivers the bytes.
#
#   I  `is_pending` is set before bytes leave a pipe, and cleared only after their delivery
#
# The last words of compiled code explain its `abort`, `exit` or crash. No Python code can be relied
# on by then, so a handler writes them straight to the submitter's streams.
from cpython.pythread cimport (
    PyThread_acquire_lock, PyThread_allocate_lock, PyThread_release_lock, PyThread_type_lock,
)
from libc cimport signal
from libc.stdio cimport FILE, _IOLBF, fflush, setvbuf, snprintf, stdout
from libc.stdlib cimport atexit, free, realloc
from posix cimport fcntl, unistd
from posix.signal cimport sigaction, sigaction_t


cdef extern from "<poll.h>" nogil:
    enum:
        POLLIN
    struct pollfd:
        int fd
        short events, revents
    int poll(pollfd *entries, unsigned long count, int timeout_ms) noexcept

cdef extern from "<stdio_ext.h>" nogil:
    size_t count_unflushed "__fpending"(FILE *stream) noexcept

cdef enum:
    PIPE_BYTES = 65536
    BACKLOG_MIB = 16  # each further MiB delays each read by a millisecond
    LAST_WAIT_MS = 200  # for the usual delivery, in a process that is about to die

cdef OutputPipes watched = None
cdef int watched_pid = 0


cpdef void flush_c_output() noexcept:
    """Write the buffer of C's `stdout`."""
    if count_unflushed(stdout):
        with nogil:
            fflush(stdout)


cdef void write_last_words() noexcept nogil:
    if unistd.getpid() == watched_pid:
        watched.write_directly()


cdef bint has_default_action(int number) noexcept:
    cdef sigaction_t action
    return sigaction(number, NULL, &action) == 0 and <void *>action.sa_handler == NULL


cdef void handle_fatal_signal(int number) noexcept nogil:
    signal.signal(number, signal.SIG_DFL)
    write_last_words()
    signal.raise_(number)


@cython.final
cdef class OutputPipes:
    """The nonblocking read ends of both pipes. The object lives as long as its process.

    Args:
        ends: The two descriptors.
        doorbell: A nonblocking descriptor that gets a byte when output has been read.
    """

    cdef int ends[2]
    cdef int doorbell
    cdef char paths[2][32]  # of the submitter's streams
    cdef char *data[2]
    cdef size_t lengths[2]
    cdef dsm_atomic_u32 is_pending
    cdef PyThread_type_lock lock  # its holder never waits for the GIL

    def __cinit__(self, ends, int doorbell):
        self.ends[0], self.ends[1] = ends
        self.doorbell, self.lock = doorbell, PyThread_allocate_lock()
        if self.lock == NULL:
            raise MemoryError()
        setvbuf(stdout, NULL, _IOLBF, 0)

    def send_last_words_to(self, int pid):
        """Name the process that gets the undelivered output if this one crashes."""
        global watched, watched_pid
        cdef int number
        for number in range(2):
            snprintf(self.paths[number], 32, "/proc/%d/fd/%d", pid, number + 1)
        if watched is None:
            watched, watched_pid = self, unistd.getpid()
            atexit(write_last_words)
            for number in (signal.SIGABRT, signal.SIGSEGV):
                if has_default_action(number):
                    signal.signal(number, handle_fatal_signal)

    cdef void write_directly(self) noexcept nogil:
        # Allocates nothing and never blocks. The lock stays held, so nothing is delivered twice.
        cdef char chunk[1024]
        cdef Py_ssize_t count
        cdef int at, file, _
        for _ in range(LAST_WAIT_MS):
            if not (self.await_input(0) or dsm_load_relaxed_u32(&self.is_pending)):
                return
            poll(NULL, 0, 1)
        if not PyThread_acquire_lock(self.lock, 0):
            return
        for at in range(2):
            file = fcntl.open(self.paths[at],
                              fcntl.O_WRONLY | fcntl.O_APPEND | fcntl.O_NOCTTY | fcntl.O_NONBLOCK)
            count = unistd.write(file, self.data[at], self.lengths[at])
            for _ in range(PIPE_BYTES // sizeof(chunk)):
                count = unistd.read(self.ends[at], chunk, sizeof(chunk))
                if count <= 0 or unistd.write(file, chunk, count) < 0:
                    break

    cdef bint await_input(self, int timeout_ms) noexcept nogil:
        cdef pollfd entries[2]
        cdef int at
        for at in range(2):
            entries[at].fd, entries[at].events, entries[at].revents = self.ends[at], POLLIN, 0
        poll(entries, 2, timeout_ms)
        return (entries[0].revents | entries[1].revents) & POLLIN != 0

    cdef void collect(self) noexcept nogil:
        cdef char chunk[PIPE_BYTES]
        cdef char *grown
        cdef Py_ssize_t count
        cdef int at
        dsm_store_relaxed_u32(&self.is_pending, 1)
        for at in range(2):
            count = unistd.read(self.ends[at], chunk, PIPE_BYTES)
            grown = <char *>realloc(self.data[at], self.lengths[at] + count) if count > 0 else NULL
            if grown != NULL:
                memcpy(grown + self.lengths[at], chunk, count)
                self.data[at] = grown
                self.lengths[at] += count

    def read_forever(self):
        """Move bytes from the pipes to the backlog. The call never returns."""
        cdef Py_ssize_t delay_ms, _written
        with nogil:
            while True:
                delay_ms = DSM_LOCK_SLICE_MS  # after a signal, or if a task has closed a pipe
                if self.await_input(-1):
                    PyThread_acquire_lock(self.lock, 1)
                    self.collect()
                    delay_ms = <Py_ssize_t>((self.lengths[0] + self.lengths[1]) >> 20) - BACKLOG_MIB
                    PyThread_release_lock(self.lock)
                    _written = unistd.write(self.doorbell, b"!", 1)
                if delay_ms > 0:
                    poll(NULL, 0, delay_ms)

    def has_output(self):
        """Flush C's `stdout`, and return whether any output may be undelivered."""
        flush_c_output()
        return self.await_input(0) or dsm_load_relaxed_u32(&self.is_pending) != 0

    def take(self):
        """Remove and return the output of both pipes. Call `confirm` after delivering it."""
        cdef char *data[2]
        cdef size_t lengths[2]
        cdef int at
        PyThread_acquire_lock(self.lock, 1)
        self.collect()
        for at in range(2):
            data[at], lengths[at] = self.data[at], self.lengths[at]
            self.data[at], self.lengths[at] = NULL, 0
        PyThread_release_lock(self.lock)
        try:
            return [data[at][:lengths[at]] if lengths[at] else b"" for at in range(2)]
        finally:
            free(data[0])
            free(data[1])

    def confirm(self):
        """Record that the result of `take` has been delivered."""
        PyThread_acquire_lock(self.lock, 1)
        dsm_store_relaxed_u32(&self.is_pending, self.lengths[0] + self.lengths[1] > 0)
        PyThread_release_lock(self.lock)
