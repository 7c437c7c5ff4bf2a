# Detects a change of the working directory or of `os.environ`. Both ends of a mailbox include this.
#
# Each task pays for one comparison at each end, so it allocates nothing and retains the GIL.
from cpython.dict cimport PyDict_Next
from cpython.ref cimport PyObject
from libc.string cimport strcmp
from posix.unistd cimport getcwd

cdef enum:
    DIRECTORY_BYTES = 4096

cdef dict environ = __import__("posix").environ  # `os.environ` stores its items here


cdef inline const char *read_directory(char *buffer) noexcept:
    if getcwd(buffer, DIRECTORY_BYTES) == NULL:  # it was removed
        buffer[0] = 0
    return buffer


cdef bint has_same_objects(dict first, dict second) noexcept:
    # This is several times faster than ==, because it looks up no key.
    cdef Py_ssize_t first_at = 0, second_at = 0
    cdef PyObject *keys[2]
    cdef PyObject *values[2]
    while PyDict_Next(first, &first_at, &keys[0], &values[0]):
        if not (PyDict_Next(second, &second_at, &keys[1], &values[1])
                and keys[0] == keys[1] and values[0] == values[1]):
            return False
    return not PyDict_Next(second, &second_at, NULL, NULL)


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
        if strcmp(read_directory(buffer), self.directory):
            return False
        return has_same_objects(self.variables, environ) if HAS_GIL else self.variables == environ
