# The public vector clock, a binding of the engine's merge and comparison (replica/vector_clock.h).
#
# A clock is a sorted tuple of nodes and an array of their nonzero counters. Two clocks over the
# same nodes go straight to the C routines. Other pairs are first aligned on the union of nodes.
cimport cython
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.object cimport (
    Py_EQ, Py_GE, Py_GT, Py_LE, Py_LT, Py_NE, PyObject_RichCompareBool, PyTypeObject,
)
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport UINT64_MAX, uint64_t
from libc.string cimport memcpy

from bisect import bisect_left
from collections.abc import ItemsView, KeysView, Mapping, ValuesView
from operator import index
from sys import intern

from dsm_native.exceptions import CounterOverflowError, UsageError


cdef extern from "replica/vector_clock.h" nogil:
    enum:
        DSM_CLOCK_EQUAL
        DSM_CLOCK_BEFORE
        DSM_CLOCK_AFTER
        DSM_CLOCK_CONCURRENT
    int dsm_vector_clock_compare(const uint64_t *clock, const uint64_t *other,
                                 size_t count) noexcept
    void dsm_vector_clock_merge(uint64_t *out, const uint64_t *clock, const uint64_t *other,
                                size_t count) noexcept


cdef object check_node(object node):
    if isinstance(node, str):
        return intern(str.__str__(node))  # Equal names then compare by identity.
    if type(node) is not bool and hasattr(node, "__index__"):
        return int(index(node))
    raise UsageError(f"a node of a VectorClock must be a str or an int, not {node!r}")


cdef uint64_t check_counter(object node, object counter) except? 0:
    if type(counter) is bool or not hasattr(counter, "__index__") or not (
            0 <= index(counter) <= UINT64_MAX):
        raise UsageError(f"the counter of node {node!r} in a VectorClock must be an int from 0 to "
                         f"2**64 - 1, not {counter!r}")
    return index(counter)


def sort_key(node):
    """Order the nodes of a clock: all ints, then all strings."""
    return type(node) is str, node


cdef inline int compare_nodes(object node, object other) except -2:
    if node is other:
        return 0
    if type(node) is not type(other):
        return 1 if type(node) is str else -1
    if PyObject_RichCompareBool(node, other, Py_LT):
        return -1
    return PyObject_RichCompareBool(node, other, Py_NE)


cdef inline uint64_t *allocate(Py_ssize_t count) except NULL:
    cdef uint64_t *counters = <uint64_t *>PyMem_Malloc(count * sizeof(uint64_t))
    if counters == NULL:
        raise MemoryError()
    return counters


cdef inline VectorClock new_clock(tuple nodes):
    # The caller fills in the counters.
    cdef VectorClock clock = VectorClock.__new__(VectorClock)
    clock.counters = allocate(len(nodes))
    clock.nodes = nodes
    return clock


cdef inline bint same_nodes(tuple nodes, tuple others) except -1:
    cdef Py_ssize_t i
    if nodes is others:
        return True
    if len(nodes) != len(others):
        return False
    for i in range(len(nodes)):
        if PyTuple_GET_ITEM(nodes, i) != PyTuple_GET_ITEM(others, i):
            return nodes == others
    return True


cdef tuple align(VectorClock clock, VectorClock other, uint64_t *ours, uint64_t *theirs):
    # Returns the union of the nodes, and writes the counters of both clocks in that order.
    cdef Py_ssize_t i = 0, j = 0, count = 0
    cdef int order
    cdef list nodes = []
    while i < len(clock.nodes) or j < len(other.nodes):
        order = (1 if i == len(clock.nodes) else -1 if j == len(other.nodes)
                 else compare_nodes(clock.nodes[i], other.nodes[j]))
        nodes.append(clock.nodes[i] if order <= 0 else other.nodes[j])
        ours[count] = clock.counters[i] if order <= 0 else 0
        theirs[count] = other.counters[j] if order >= 0 else 0
        i += order <= 0
        j += order >= 0
        count += 1
    return tuple(nodes)


cdef VectorClock merge_clocks(VectorClock clock, VectorClock other):
    cdef VectorClock merged
    if same_nodes(clock.nodes, other.nodes):
        merged = new_clock(clock.nodes)
        dsm_vector_clock_merge(merged.counters, clock.counters, other.counters, len(clock.nodes))
        return merged
    cdef Py_ssize_t most = len(clock.nodes) + len(other.nodes)
    cdef uint64_t *both = allocate(2 * most)
    try:
        merged = new_clock(align(clock, other, both, both + most))
        dsm_vector_clock_merge(merged.counters, both, both + most, len(merged.nodes))
        return merged
    finally:
        PyMem_Free(both)


cdef int compare_clocks(VectorClock clock, VectorClock other) except -1:
    if same_nodes(clock.nodes, other.nodes):
        return dsm_vector_clock_compare(clock.counters, other.counters, len(clock.nodes))
    cdef Py_ssize_t most = len(clock.nodes) + len(other.nodes)
    cdef uint64_t *both = allocate(2 * most)
    try:
        nodes = align(clock, other, both, both + most)
        return dsm_vector_clock_compare(both, both + most, len(nodes))
    finally:
        PyMem_Free(both)


cdef inline VectorClock as_clock(object other, str operation):
    if type(other) is VectorClock:
        return <VectorClock>other
    if not isinstance(other, Mapping):
        raise UsageError(f"VectorClock.{operation}() takes a VectorClock or a mapping of nodes to "
                         f"counters, not {other!r}")
    return VectorClock(other)


@cython.final
@cython.no_gc
@cython.collection_type("mapping")
cdef class VectorClock:
    """An immutable mapping from nodes to counters that tracks which events have been seen.

    A missing node counts as 0, and counters of 0 are not stored. `a <= b` means that `b` has seen
    every event of `a`. The order is partial: two clocks can be concurrent. `a | b` merges them.
    Clocks are hashable and picklable.

    Args:
        counters: A mapping, or an iterable of (node, counter) pairs. A node is a str or an int. A
            counter is an int from 0 to 2**64 - 1.

    Raises:
        UsageError: If a node or a counter is invalid.
    """

    cdef tuple nodes
    cdef uint64_t *counters

    def __cinit__(self):
        self.nodes = ()

    def __init__(self, counters=()):
        cdef Py_ssize_t i
        if self.counters != NULL:
            raise UsageError("a VectorClock is immutable; use increment() or merge()")
        try:
            given = dict(counters)
        except (TypeError, ValueError):
            raise UsageError(
                f"VectorClock() takes a mapping of nodes to counters, not {counters!r}") from None
        checked = {check_node(node): check_counter(node, count) for node, count in given.items()}
        nodes = tuple(sorted([node for node, count in checked.items() if count], key=sort_key))
        self.counters = allocate(len(nodes))
        for i in range(len(nodes)):
            self.counters[i] = checked[nodes[i]]
        self.nodes = nodes

    def __dealloc__(self):
        PyMem_Free(self.counters)

    cdef Py_ssize_t find(self, object node) except -2:
        # Returns the index of the node, or -1.
        try:
            return self.nodes.index(node)
        except ValueError:
            return -1

    def increment(self, node):
        """Return a clock in which the counter of `node` is one higher.

        Raises:
            UsageError: If `node` is neither a str nor an int.
            CounterOverflowError: If the counter is already 2**64 - 1.
        """
        cdef VectorClock clock
        cdef Py_ssize_t i, count = len(self.nodes)
        node = check_node(node)
        cdef Py_ssize_t at = self.find(node)
        if at >= 0:
            if self.counters[at] == UINT64_MAX:
                raise CounterOverflowError(
                    f"cannot increment node {node!r} of a VectorClock: its counter is 2**64 - 1")
            clock = new_clock(self.nodes)
            memcpy(clock.counters, self.counters, count * sizeof(uint64_t))
            clock.counters[at] += 1
            return clock
        at = bisect_left(self.nodes, sort_key(node), key=sort_key)
        clock = new_clock(self.nodes[:at] + (node,) + self.nodes[at:])
        for i in range(count):
            clock.counters[i + (i >= at)] = self.counters[i]
        clock.counters[at] = 1
        return clock

    def merge(self, other):
        """Return the clock that has the larger counter of each node.

        Raises:
            UsageError: If `other` is neither a clock nor a valid mapping of nodes to counters.
        """
        return merge_clocks(self, as_clock(other, "merge"))

    def concurrent_with(self, other):
        """Return True if each of the two clocks has an event that the other lacks.

        Raises:
            UsageError: If `other` is neither a clock nor a valid mapping of nodes to counters.
        """
        return compare_clocks(self, as_clock(other, "concurrent_with")) == DSM_CLOCK_CONCURRENT

    def __or__(self, other):
        if type(other) is not VectorClock:
            return NotImplemented
        return merge_clocks(self, <VectorClock>other)

    def __richcmp__(self, other, int operator):
        if type(other) is not VectorClock:
            if operator in (Py_EQ, Py_NE) and isinstance(other, Mapping):
                return (self.as_dict() == dict(other)) == (operator == Py_EQ)
            return NotImplemented
        cdef int order = compare_clocks(self, <VectorClock>other)
        if operator == Py_LT:
            return order == DSM_CLOCK_BEFORE
        if operator == Py_GT:
            return order == DSM_CLOCK_AFTER
        if operator == Py_LE:
            return not order & DSM_CLOCK_AFTER
        if operator == Py_GE:
            return not order & DSM_CLOCK_BEFORE
        return (order == DSM_CLOCK_EQUAL) == (operator == Py_EQ)

    def __hash__(self):
        return hash((self.nodes, tuple([self.counters[i] for i in range(len(self.nodes))])))

    def __getitem__(self, node):
        return self.get(node)

    def get(self, node, default=0):
        """Return the counter of `node`, or `default` if the clock has no event of that node."""
        cdef Py_ssize_t at = self.find(node)
        return default if at < 0 else self.counters[at]

    def __contains__(self, node):
        return node in self.nodes

    def __iter__(self):
        return iter(self.nodes)

    def __reversed__(self):
        return reversed(self.nodes)

    def __len__(self):
        return len(self.nodes)

    cdef dict as_dict(self):
        return {self.nodes[i]: self.counters[i] for i in range(len(self.nodes))}

    def keys(self):
        """Return a view of the nodes whose counters are not 0."""
        return KeysView(self)

    def values(self):
        """Return a view of the counters."""
        return ValuesView(self.as_dict())

    def items(self):
        """Return a view of the (node, counter) pairs."""
        return ItemsView(self.as_dict())

    def __reduce__(self):
        return VectorClock, (self.as_dict(),)

    def __repr__(self):
        return f"VectorClock({self.as_dict()!r})"


# Pickles name the public path, which never moves.
(<PyTypeObject *>VectorClock).tp_name = "dsm_native.VectorClock"
Mapping.register(VectorClock)


def from_stamps(stamps):
    """Return the clock of a sequence that holds one timestamp per origin replica."""
    cdef VectorClock clock = new_clock(tuple([at for at, stamp in enumerate(stamps) if stamp]))
    for i, origin in enumerate(clock.nodes):
        clock.counters[i] = stamps[origin]
    return clock


def merge_stamps(tuple ours not None, tuple theirs not None):
    """Merge two clocks in the form that sessions store: tuples with one timestamp per log."""
    cdef Py_ssize_t i, count = max(len(ours), len(theirs))
    cdef uint64_t *both = allocate(2 * count)
    try:
        for i in range(count):
            both[i] = ours[i] if i < len(ours) else 0
            both[count + i] = theirs[i] if i < len(theirs) else 0
        dsm_vector_clock_merge(both, both, both + count, count)
        return tuple([both[i] for i in range(count)])
    finally:
        PyMem_Free(both)
