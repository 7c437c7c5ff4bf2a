# Detects a change of the working directory or of `os.environ`. Both ends of a mailbox include this.
#
# Each task pays for one comparison at each end, so it allocates nothing and retains the GIL.
from libc.string cimport strcmp
from posix.unistd cimport getcwd

cdef enum:
    DIRECTORY_BYTES = 4096

cdef dict environ = __import__("posix").environ  # `os.environ` stores its items here


cdef inline const char *read_directory(char *buffer) noexcept:
    if getcwd(buffer, DIRECTORY_BYTES) == NULL:  # it was removed
        buffer[0] = 0
    return buffer


cdef class ProcessState:
    """The working directory and the variables that this process has now."""

    cdef readonly bytes directory  # empty if it was removed
    cdef readonly dict variables

    def __cinit__(self):
        cdef char buffer[DIRECTORY_BYTES]
        self.directory, self.variables = read_directory(buffer), environ.copy()

    cpdef bint is_current(self) except -1:
        """Return whether this process still has this state."""
        cdef char buffer[DIRECTORY_BYTES]
        return strcmp(read_directory(buffer), self.directory) == 0 and self.variables == environ
