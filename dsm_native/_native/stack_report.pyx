# A worker's stack, which its owner reads on request, after a crash and after a timeout.
#
# The worker's signal handlers (csrc/os/os_worker_signals.h) copy the output of `faulthandler` to
# shared memory. A process reports to one place at a time. No method takes a lock.
# cython: auto_pickle=False
cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint32_t
from libc.string cimport memset

import faulthandler
import os

from dsm_native._native.mp.spool import open_memory_file


cdef extern from "os/os_worker_signals.h" nogil:
    enum:
        DSM_OS_STACK_BYTES
    ctypedef struct dsm_atomic_u32:
        pass
    ctypedef struct dsm_os_worker_signals_shm:
        dsm_atomic_u32 request_signal, is_doomed, is_interrupted, has_crashed, version
    uint32_t dsm_load_acquire_u32(const dsm_atomic_u32 *word)
    void dsm_store_release_u32(dsm_atomic_u32 *word, uint32_t value)
    int dsm_os_worker_signals_choose()
    void dsm_os_worker_signals_start(dsm_os_worker_signals_shm *shared, int request, int file)
    void dsm_os_worker_signals_stop(const dsm_os_worker_signals_shm *shared)
    int dsm_os_worker_signals_read(const dsm_os_worker_signals_shm *shared, uint32_t version,
                                   char *text)

STACK_REPORT_BYTES = sizeof(dsm_os_worker_signals_shm)


@cython.final
@cython.no_gc
cdef class StackReport:
    """One process's view of a worker's report.

    Args:
        memory: A writable buffer of `STACK_REPORT_BYTES`, at first zeros, that both processes map.
    """

    cdef Py_buffer view
    cdef dsm_os_worker_signals_shm *shared
    cdef object printer_file    # the descriptor to which the worker's `faulthandler` writes
    cdef object final_version   # the result of the request that ends the worker

    def __cinit__(self, memory):
        PyObject_GetBuffer(memory, &self.view, PyBUF_WRITABLE)
        if self.view.len < STACK_REPORT_BYTES:
            raise ValueError(f"a stack report needs {STACK_REPORT_BYTES} bytes")
        self.shared = <dsm_os_worker_signals_shm *>self.view.buf

    def __dealloc__(self):
        if self.printer_file is not None:
            dsm_os_worker_signals_stop(self.shared)
        PyBuffer_Release(&self.view)

    def watch(self):
        """Report this process's stacks for as long as this object exists.

        Call this in the worker's main thread, and again after the program may have set handlers.
        """
        cdef int number = dsm_os_worker_signals_choose()
        try:
            if self.printer_file is None or self.printer_file < 0:
                self.printer_file = -1
                self.printer_file = open_memory_file()
            if number:
                faulthandler.register(number, self.printer_file)
        except (OSError, RuntimeError):  # a worker without stacks can still run calls
            number = 0
        dsm_os_worker_signals_start(self.shared, number, self.printer_file if number else -1)

    def clear(self):
        """Prepare for a new worker process."""
        memset(self.shared, 0, sizeof(dsm_os_worker_signals_shm) - DSM_OS_STACK_BYTES)
        self.final_version = None

    def request(self, int pid, bint then_die=False):
        """Signal the worker. Return the argument of `read`, or None if it cannot answer.

        With `then_die`, the worker kills itself with SIGKILL after its answer.
        """
        cdef uint32_t version = dsm_load_acquire_u32(&self.shared.version)
        cdef int number = dsm_load_acquire_u32(&self.shared.request_signal)
        if then_die:
            self.final_version = version
            dsm_store_release_u32(&self.shared.is_doomed, True)
        if not number:
            return None
        try:
            os.kill(pid, number)
        except OSError:
            return None
        return version

    def read(self, uint32_t version):
        """Return the output of `faulthandler`, or None if there is none after that version."""
        text = PyBytes_FromStringAndSize(NULL, DSM_OS_STACK_BYTES)
        size = dsm_os_worker_signals_read(self.shared, version, PyBytes_AS_STRING(text))
        return None if size < 0 else text[:size].decode("ascii", "replace")

    def read_final(self):
        """Return the dump of a crash, or of this object's request with `then_die`, or else ""."""
        version = 0 if dsm_load_acquire_u32(&self.shared.has_crashed) else self.final_version
        return "" if version is None else self.read(version) or ""
