# Detects a change of the working directory or of `os.environ`. Both ends of a mailbox include this.
#
# Each task pays for one check at each end, so it allocates nothing and retains the GIL. The
# variables are compared only if the interpreter has counted a write to them.
from libc.stdint cimport uint64_t
from libc.string cimport strcmp
from posix.unistd cimport getcwd


cdef extern from "Python.h":
    """
    #if defined(Py_GIL_DISABLED)  /* another thread could run between a count and its write */
    #define dsm__count_writes(mapping) ((void)(mapping))
    #define dsm__read_version(mapping) ((void)(mapping), (uint64_t)0)
    #elif PY_VERSION_HEX < 0x030C0000
    #define dsm__count_writes(mapping) ((void)(mapping))
    #define dsm__read_version(mapping) (((PyDictObject *)(mapping))->ma_version_tag)
    #else
    static uint64_t dsm__writes = 1;
    static int dsm__watcher = -1, dsm__lacks_watcher = 0;
    #define dsm__read_version(mapping) ((void)(mapping), dsm__lacks_watcher ? 0 : dsm__writes)

    static int dsm__note_write(PyDict_WatchEvent event, PyObject *mapping, PyObject *key,
                               PyObject *value) {
      (void)event, (void)mapping, (void)key, (void)value;
      dsm__writes++;
      return 0;
    }

    static void dsm__count_writes(PyObject *mapping) {
      if (dsm__watcher < 0) dsm__watcher = PyDict_AddWatcher(dsm__note_write);
      if (dsm__watcher < 0 || PyDict_Watch(dsm__watcher, mapping) < 0) {
        PyErr_Clear();  /* other libraries have all the watchers */
        dsm__lacks_watcher = 1;
      }
    }
    #endif
    """
    # After `count_writes`, each write changes the version of a dict. A version of 0 is unknown.
    void count_writes "dsm__count_writes"(object mapping) noexcept
    uint64_t read_version "dsm__read_version"(object mapping) noexcept


cdef enum:
    DIRECTORY_BYTES = 4096

cdef dict environ = __import__("posix").environ  # `os.environ` stores its items here
count_writes(environ)


cdef inline const char *read_directory(char *buffer) noexcept:
    if getcwd(buffer, DIRECTORY_BYTES) == NULL:  # it was removed
        buffer[0] = 0
    return buffer


cdef class ProcessState:
    """The working directory and the variables that this process has now."""

    cdef readonly bytes directory  # empty if it was removed
    cdef readonly dict variables
    cdef uint64_t version  # of `environ` when it last equaled `variables`

    def __cinit__(self):
        cdef char buffer[DIRECTORY_BYTES]
        self.directory, self.variables = read_directory(buffer), environ.copy()

    cpdef bint is_current(self) except -1:
        """Return whether this process still has this state."""
        cdef char buffer[DIRECTORY_BYTES]
        cdef uint64_t version = read_version(environ)
        if not version or version != self.version:
            if self.variables != environ:
                return False
            self.version = version
        return not strcmp(read_directory(buffer), self.directory)
