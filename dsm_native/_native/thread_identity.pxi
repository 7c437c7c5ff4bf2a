# The identity of the calling thread. gevent replaces `threading.get_ident`, and so makes each
# greenlet an owner of its own.
import threading
from types import BuiltinFunctionType


cdef extern from "Python.h":
    unsigned long PyThread_get_thread_ident() noexcept nogil

cdef dict threading_names = vars(threading)
cdef object native_get_ident = (
    threading.get_ident if type(threading.get_ident) is BuiltinFunctionType
    and threading.get_ident.__module__ == "_thread" else None)


cdef inline unsigned long thread_ident() except? 0:
    get_ident = threading_names["get_ident"]
    if get_ident is native_get_ident:
        return PyThread_get_thread_ident()
    return get_ident()
