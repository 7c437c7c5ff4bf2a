cdef class Noted:
    cdef object note
    cdef object place
    cdef dict known
    cdef list gone
