cpdef object dumps(object value, object override=*, bint is_result=*, check_buffer=*,
                   list lent=*)
cpdef object loads(object stream, object buffers=*)
