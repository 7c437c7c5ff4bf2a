# Keeps a greenlet that finds every operation ready from stopping all other greenlets.
import sys

from dsm_native._native.primitives.event_loops import give_way_to_greenlets

cdef dict imported_modules = sys.modules


cdef inline int give_way() except -1:
    # Call this before a blocking operation. Programs without gevent pay one dictionary lookup.
    if "gevent" in imported_modules:
        give_way_to_greenlets()
    return 0
