# Whether the caller is a greenlet of gevent. Programs without gevent pay one dictionary lookup.
import sys

cdef dict loaded_modules = sys.modules


cdef object greenlet_waits():
    # Returns the class GreenletWait if a wait must let other greenlets run, and otherwise None.
    if "gevent" not in loaded_modules:
        return None
    from dsm_native._native.primitives.event_loops import GreenletWait, current_hub
    return None if current_hub() is None else GreenletWait
