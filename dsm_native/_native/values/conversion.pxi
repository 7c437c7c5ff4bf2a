# Distinguishes the errors of pickling from those of a signal handler that interrupts it.
from threading import current_thread, main_thread


cdef tuple convert(function, value):
    # Returns the result of an encoder or decoder, its error, and an exception to raise afterward.
    # An exception that a second attempt does not repeat came from a signal handler. Handlers run
    # only in the main thread.
    try:
        return function(value), None, None
    except BaseException as error:
        if current_thread() is not main_thread():
            return None, error, None
        if isinstance(error, KeyboardInterrupt):
            raise
        first = error
    try:
        return function(value), None, first
    except KeyboardInterrupt:
        raise
    except BaseException:
        return None, first, None
