# Page copy: updates one buffer from another, and writes only the pages that differ.
#
# Array.copy_from calls this binding. A write block calls the same routine
# (csrc/array/page_diff.h) to update its backups and its undo image.
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint64_t

from dsm_native.exceptions import UsageError


cdef extern from "array/page_diff.h" nogil:
    uint64_t dsm_page_diff_copy(void *target, const void *source, uint64_t length) noexcept
    uint64_t dsm_page_diff_count(const void *left, const void *right, uint64_t length) noexcept


cdef object compare_pages(object target, object source, bint copies):
    cdef Py_buffer left, right
    cdef uint64_t pages
    PyObject_GetBuffer(target, &left, PyBUF_WRITABLE if copies else PyBUF_SIMPLE)
    try:
        PyObject_GetBuffer(source, &right, PyBUF_SIMPLE)
        try:
            if left.len != right.len:
                raise UsageError(
                    f"cannot compare pages of {left.len} bytes against {right.len} bytes")
            with nogil:
                if copies:
                    pages = dsm_page_diff_copy(left.buf, right.buf, left.len)
                else:
                    pages = dsm_page_diff_count(left.buf, right.buf, left.len)
            return pages
        finally:
            PyBuffer_Release(&right)
    finally:
        PyBuffer_Release(&left)


def copy_pages(target, source):
    """Make `target` equal to `source`, and return the number of pages that were written.

    Both are contiguous buffers of the same size that do not overlap.
    """
    return compare_pages(target, source, True)


def count_differing_pages(left, right):
    """Return the number of pages in which two contiguous buffers of the same size differ."""
    return compare_pages(left, right, False)
