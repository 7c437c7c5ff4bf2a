cpdef object dumps(object value, object override=*, bint is_result=*, check_buffer=*,
                   list lent=*)
cpdef object loads(object stream, object buffers=*)
cdef object dump_record(object value, object override)
cdef object dump_pickle(object value, object override, bint is_result=*, check_buffer=*,
                        list lent=*)
