# The functions of the array directory that other modules call.
from dsm_native._native.core cimport dsm_call, dsm_status, uint32_t, uint64_t

cdef dsm_status look_up(str name, dsm_call *call, uint32_t *entry,
                        uint64_t *segment_number) except *
