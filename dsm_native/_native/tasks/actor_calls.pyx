# The steps that every call of an actor takes, in the caller's process and in the actor's.
#
# The two processes alternate, so each call finds the CPU's caches cold, and Python code then takes
# several times as long as in a loop. dsm_native._tasks.residents has the protocol and all rare
# cases. Its classes derive from those here, and supply the other attributes.
cimport cython
from dsm_native._native.core cimport dsm_os_monotonic_ns, uint64_t
from dsm_native._native.values.record_codec cimport load_with_buffers
from libc.math cimport INFINITY

import _queue
import pickle
import struct
from concurrent.futures import Future

from dsm_native._native.checkpoints.frames import hash64
from dsm_native._native.replication.groups import any_stamps
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import get_pid
from dsm_native._native.waiting import version_of
from dsm_native.exceptions import (
    ClosedError, CorruptError, DSMError, LockTimeoutError, QueueEmptyError, QueueFullError,
    StoreFullError,
)

# The kinds of outcomes. The data of a RESULT is a pickle and its buffers. That of a FAILURE comes
# from `encode_failure`, and that of an ERROR is an exception of this process. LOST says that the
# call started in an earlier process, whose pid follows.
RESULT, FAILURE, CANCELLED, ERROR, LOST = 0, 1, 2, 3, 16
PID_BITS = 22
CALL = struct.Struct("<16sQQ")  # precedes a call: the caller, its number, the method's hash
REPLY = struct.Struct("<16sQB")  # the actor, the number and the kind of outcome

cdef enum:
    SPIN_NS = 100_000  # longer than the other side takes to wake up and run a trivial call
    SKIPS_MAX = 256


cdef inline double now() noexcept:
    return dsm_os_monotonic_ns() * 1e-9


cdef inline bint is_atom(object value):
    kind = type(value)
    return value is None or kind is int or kind is float or kind is str or kind is bytes or (
        kind is bool)


cdef object encode(object owner, object value, bint is_plain, object future):
    # `is_plain` says that all parts of the value are atoms. A future retains the shared memory to
    # which its call refers.
    handle = owner._handle
    if not any_stamps(handle) or owner._attach_clocks(handle, value) is value:
        if is_plain:
            return pickle.dumps(value, 5), ()
        record, script_classes, large = owner._dump_record(value, owner._small_bytes_max)
        if record is not None and not script_classes and not large:
            return record, ()
    return owner._pickle(handle, value, None if future is None else future._shared)


cpdef object decode(data, buffers):
    """Return the value of a body. A record is a pickle too, but has a faster reader."""
    value = load_with_buffers(data, buffers)
    return stored_names.loads(data, buffers=buffers) if value is NotImplemented else value


cdef inline object join(bytes head, object body):
    return (head + body[0], body[1]) if body[1] else head + body[0]


cpdef tuple split(item):
    """Return the bytes of an item, which start with its head, and its buffers."""
    return (item, ()) if type(item) is bytes else item


@cython.final
cdef class Spinner:
    """Polls a queue briefly before its reader sleeps, which saves a wake-up between quick calls.

    After each consecutive failure it skips twice as many waits, so slow methods and busy CPUs cost
    almost no polling.
    """

    cdef object poll
    cdef int skips, penalty

    def __init__(self, queue):
        self.poll, queue._has_spinner = queue._poll_briefly, True

    cpdef bint spin(self) except -1:
        """Wait about SPIN_NS for an item. Return whether one was seen."""
        if self.skips > 0:
            self.skips -= 1
            return False
        cdef uint64_t end = dsm_os_monotonic_ns() + SPIN_NS
        while not self.poll():
            if dsm_os_monotonic_ns() > end:
                self.skips = self.penalty = min(<int>SKIPS_MAX, 2 * self.penalty + 1)
                return False
        self.penalty //= 2
        return True


include "actor_caller.pxi"
include "actor_server.pxi"
