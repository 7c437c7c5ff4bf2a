# The Noted class of payload.pyx: an object that records when it is freed.
cdef class Noted:
    cdef object note
    cdef object place
    cdef dict known
    cdef list gone
