# The Noted class of payload.pyx: an object that records when it is freed.
cdef class Noted:
    cdef object note
    cdef object place
    cdef dict known
    cdef list gone

    cdef int list_in(self, dict known) except -1
