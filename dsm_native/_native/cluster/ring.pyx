# The public HashRing class: a binding of csrc/proto/hash_ring.h, which also places stripes.
#
# A change only marks the points as outdated, and the next lookup rebuilds them. No Python code runs
# between that check and the end of a lookup, so a lookup needs no lock. The ring's critical section
# guards the weights.
cimport cython
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Malloc
from cpython.object cimport PyObject, PyTypeObject
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from dsm_native._native.free_threading cimport resume_threads, stop_threads
from dsm_native._native.values.codec cimport (
    PyUnicode_CheckExact, PyUnicode_DATA, PyUnicode_GET_LENGTH, PyUnicode_IS_COMPACT_ASCII,
    fill_key,
)
from dsm_native._native.core cimport DSM_KEY_KINDS, DSM_KEY_TEXT, dsm_key

from collections.abc import Mapping
from numbers import Real

from dsm_native._native.parsing import as_integer
from dsm_native.exceptions import UsageError


cdef extern from "proto/hash_ring.h" nogil:
    enum:
        DSM_HASH_RING_VIRTUAL_NODES
        DSM_HASH_RING_WEIGHT_ONE
        DSM_HASH_RING_POINTS_MAX
    ctypedef struct dsm_hash_ring_member:
        uint64_t position
        uint32_t points
    ctypedef struct dsm_hash_ring:
        uint32_t *members
    uint64_t dsm_hash_ring_position(const void *key, size_t length, uint8_t kind) noexcept
    uint64_t dsm_hash_ring_points(uint64_t weight, uint32_t virtual_nodes) noexcept
    size_t dsm_hash_ring_bytes(uint32_t points) noexcept
    void dsm_hash_ring_build(dsm_hash_ring *ring, const dsm_hash_ring_member *members,
                             uint32_t count, void *memory) noexcept
    uint32_t dsm_hash_ring_find(const dsm_hash_ring *ring, uint64_t position) noexcept
    uint32_t dsm_hash_ring_next(const dsm_hash_ring *ring, uint32_t point) noexcept
    void dsm_hash_ring_add_shares(const dsm_hash_ring *ring, double *shares) noexcept

cdef enum:
    VIRTUAL_NODES_MAX = 65536


cdef uint64_t hash_other_key(object key) except? 0:
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    _keep = fill_key(key, scratch, &encoded)
    cdef uint8_t kind = encoded.kind & <uint8_t>DSM_KEY_KINDS
    return dsm_hash_ring_position(encoded.bytes, encoded.length, kind)


cdef inline uint64_t hash_key(object key) except? 0:
    if PyUnicode_CheckExact(key) and PyUnicode_IS_COMPACT_ASCII(key):
        return dsm_hash_ring_position(PyUnicode_DATA(key), PyUnicode_GET_LENGTH(key), DSM_KEY_TEXT)
    return hash_other_key(key)


cdef bint is_integer(object value) except -1:
    return as_integer(value) is not None


cdef object check_node(object node):
    if isinstance(node, str):
        return str.__str__(node)
    if is_integer(node):
        return as_integer(node)
    raise UsageError(f"a node of a hash ring must be a str or an int, not {node!r}")


cdef object iterate(object items, str argument):
    if not isinstance(items, (str, bytes)):
        try:
            return iter(items)
        except TypeError:
            pass
    raise UsageError(f"{argument} must be a list or another collection, not {items!r}")


cdef class HashRing:
    """A consistent-hash ring with virtual nodes, which maps keys to nodes.

    Adding or removing a node changes the answer only for the keys that this node gains or loses.
    The answers depend on the nodes, their weights and `virtual_nodes`. They are the same in every
    process and every release, whatever the order in which nodes were added. A ring can be pickled,
    compared with `==` and shared between threads. `len`, `in` and iteration refer to its nodes.

    Args:
        nodes: The nodes, each a `str` or an `int`, or a mapping from nodes to weights.
        virtual_nodes: Points on the ring per unit of weight, from 1 to 65,536. More points give
            more even shares.

    Raises:
        UsageError: If an argument is invalid, a node is repeated, or the ring would have more than
            20 million points.
    """

    cdef dsm_hash_ring ring
    cdef void *memory
    cdef bint has_points  # False until the first lookup after a change
    cdef tuple members  # the nodes by their index in `ring`
    cdef dict node_weights
    cdef uint64_t point_count
    cdef uint32_t points_per_weight
    cdef bint read_only
    cdef object __weakref__

    def __cinit__(self):
        self.node_weights = {}
        self.points_per_weight = DSM_HASH_RING_VIRTUAL_NODES

    def __init__(self, nodes=(), virtual_nodes=160):
        cdef HashRing fresh = HashRing.__new__(HashRing)
        self.check_writable("initialize it again")
        if not is_integer(virtual_nodes) or not 1 <= as_integer(virtual_nodes) <= VIRTUAL_NODES_MAX:
            raise UsageError(
                f"virtual_nodes must be an int from 1 to {VIRTUAL_NODES_MAX}, "
                f"not {virtual_nodes!r}")
        fresh.points_per_weight = as_integer(virtual_nodes)
        if isinstance(nodes, HashRing):
            nodes = nodes.weights
        for node in iterate(nodes, "nodes"):
            fresh.add_node(node, nodes[node] if isinstance(nodes, Mapping) else 1)
        with cython.critical_section(self):
            self.node_weights, self.point_count = fresh.node_weights, fresh.point_count
            self.points_per_weight = fresh.points_per_weight
            self.has_points = False

    def __dealloc__(self):
        PyMem_Free(self.memory)

    @cython.critical_section
    cdef dict current_weights(self):
        # A change replaces the dict.
        return self.node_weights

    cdef dict copy_weights(self):
        # Needs the critical section. A wait for the dict's lock lets other changes go first.
        cdef dict original = None, copy
        while original is not self.node_weights:
            original = self.node_weights
            copy = original.copy()
        return copy

    cdef int check_writable(self, str operation) except -1:
        if self.read_only:
            raise UsageError(
                f"the ring of a cluster is read-only, so you cannot {operation}; use "
                f"cluster.add_node() and cluster.remove_node(), or change ring.copy()")
        return 0

    cdef uint64_t count_points(self, double weight) noexcept:
        return dsm_hash_ring_points(<uint64_t>(weight * DSM_HASH_RING_WEIGHT_ONE + 0.5),
                                    self.points_per_weight)

    cdef list sort_nodes(self, dict weights):
        # Member indexes break ties between points, so they must not depend on insertion order.
        cdef list numbers = [], names = []
        for node in weights:
            (names if type(node) is str else numbers).append(node)
        numbers.sort()
        names.sort()
        return numbers + names

    @cython.critical_section
    cdef int build_points(self) except -1:
        cdef dsm_hash_ring_member *members
        cdef dsm_hash_ring ring
        cdef void *memory = NULL
        cdef dict weights = self.node_weights
        cdef uint32_t index
        if not weights:
            raise UsageError("cannot look up a key: the hash ring has no nodes; call add_node()")
        cdef tuple nodes = tuple(self.sort_nodes(weights))
        members = <dsm_hash_ring_member *>PyMem_Calloc(len(nodes), sizeof(dsm_hash_ring_member))
        if members == NULL:
            raise MemoryError()
        try:
            for index in range(len(nodes)):
                members[index].position = hash_key(nodes[index])
                members[index].points = self.count_points(weights[nodes[index]])
            # On Python 3.11 an allocation can run finalizers, and so other threads.
            if weights is not self.node_weights or self.has_points:
                return 0
            memory = PyMem_Malloc(dsm_hash_ring_bytes(self.point_count))
            if memory == NULL:
                raise MemoryError()
            dsm_hash_ring_build(&ring, members, len(nodes), memory)
            stop_threads()  # they may be looking up keys in the old points
            if weights is self.node_weights:
                self.memory, memory = memory, self.memory
                self.members, nodes = nodes, self.members
                self.ring, self.has_points = ring, True
            resume_threads()
        finally:
            PyMem_Free(memory)
            PyMem_Free(members)
        return 0

    cdef int prepare(self) except -1:
        while not self.has_points:
            self.build_points()
        return 0

    def node_for(self, key):
        """Return the node that owns a key.

        Args:
            key: Any key that a region accepts. Equal keys, such as `1` and `1.0`, have one owner.

        Raises:
            KeyTypeError: If the key's type is not supported.
            UsageError: If the ring is empty.
        """
        return find_owner(self, key)

    def node_for_many(self, keys):
        """Return a list with the owner of each key, as `node_for` does for one.

        Args:
            keys: An iterable of keys.

        Raises:
            KeyTypeError: If a key's type is not supported.
            UsageError: If the ring is empty, or `keys` is a string or is not iterable.
        """
        if type(keys) is not list:
            keys = list(iterate(keys, "keys"))
        self.prepare()
        return [find_owner(self, key) for key in <list>keys]

    def nodes_for(self, key, count=None):
        """Return the distinct nodes clockwise from a key, starting with its owner.

        Args:
            key: Any key that a region accepts.
            count: The number of nodes, at least 1. Defaults to all. A ring with fewer nodes
                returns all that it has.

        Raises:
            KeyTypeError: If the key's type is not supported.
            UsageError: If the ring is empty or `count` is invalid.
        """
        cdef Py_ssize_t wanted = DSM_HASH_RING_POINTS_MAX
        cdef list found = []
        cdef uint32_t member
        if count is not None:
            number = count if type(count) is int else as_integer(count)
            if number is None or number < 1:
                raise UsageError(f"count must be an int of at least 1, not {count!r}")
            wanted = min(number, wanted)
        cdef uint64_t position = hash_key(key)
        self.prepare()
        cdef uint32_t point = dsm_hash_ring_find(&self.ring, position)
        cdef uint8_t *seen = <uint8_t *>PyMem_Calloc(len(self.members), 1)
        if seen == NULL:
            raise MemoryError()
        try:
            while len(found) < min(wanted, len(self.members)):
                member = self.ring.members[point]
                if not seen[member]:
                    seen[member] = 1
                    found.append(self.members[member])
                point = dsm_hash_ring_next(&self.ring, point)
        finally:
            PyMem_Free(seen)
        return found

    @cython.critical_section
    def add_node(self, node, weight=1):
        """Add a node, which takes its share of the keys from the other nodes.

        Args:
            node: A `str` or an `int`.
            weight: The node's relative share, at least 0.001. It is rounded to thousandths.

        Raises:
            UsageError: If an argument is invalid, the node is already on the ring, the ring would
                have too many points, or the ring is read-only. The ring is unchanged.
        """
        self.check_writable("add a node")
        node = check_node(node)
        if (isinstance(weight, bool) or not isinstance(weight, Real)
                or not 0.001 <= weight <= DSM_HASH_RING_POINTS_MAX):
            raise UsageError(
                f"the weight of node {node!r} must be a number from 0.001 to "
                f"{DSM_HASH_RING_POINTS_MAX}, not {weight!r}")
        weight = (int if is_integer(weight) else float)(weight)
        cdef uint64_t points = self.count_points(weight)
        cdef dict weights = self.copy_weights()
        if node in weights:
            raise UsageError(
                f"cannot add node {node!r}: it is already on the hash ring; to change its weight, "
                f"remove it first")
        if self.point_count + points > <uint64_t>DSM_HASH_RING_POINTS_MAX:
            raise UsageError(
                f"cannot add node {node!r}: the hash ring would have more than "
                f"{DSM_HASH_RING_POINTS_MAX} points; use smaller weights or fewer virtual_nodes")
        weights[node] = weight
        self.node_weights = weights
        self.point_count += points
        self.has_points = False

    @cython.critical_section
    def remove_node(self, node):
        """Remove a node. Each of its keys goes to the next node clockwise.

        Args:
            node: A node of the ring.

        Raises:
            UsageError: If the node is not on the ring, or the ring is read-only.
        """
        self.check_writable("remove a node")
        node = check_node(node)
        cdef dict weights = self.copy_weights()
        if node not in weights:
            raise UsageError(f"cannot remove node {node!r}: it is not on the hash ring")
        self.point_count -= self.count_points(weights.pop(node))
        self.node_weights = weights
        self.has_points = False

    def shares(self):
        """Return a dict with the fraction of the ring that each node owns."""
        cdef double *fractions
        cdef Py_ssize_t index
        if not self.current_weights():
            return {}
        self.prepare()
        cdef tuple nodes = self.members
        fractions = <double *>PyMem_Calloc(len(nodes), sizeof(double))
        if fractions == NULL:
            raise MemoryError()
        try:
            dsm_hash_ring_add_shares(&self.ring, fractions)
            return {nodes[index]: fractions[index] for index in range(len(nodes))}
        finally:
            PyMem_Free(fractions)

    def copy(self):
        """Return an equal ring that can be changed independently."""
        return HashRing(self.current_weights(), self.points_per_weight)

    @property
    def nodes(self):
        """A sorted list of the nodes, with integers before strings."""
        return self.sort_nodes(self.current_weights())

    @property
    def weights(self):
        """A new dict with the weight of each node."""
        cdef dict weights = self.current_weights()
        return {node: weights[node] for node in self.sort_nodes(weights)}

    @property
    def virtual_nodes(self):
        """The number of points per unit of weight."""
        return self.points_per_weight

    def __len__(self):
        return len(self.current_weights())

    def __iter__(self):
        return iter(self.sort_nodes(self.current_weights()))

    def __contains__(self, node):
        return node in self.current_weights()

    def __eq__(self, other):
        if not isinstance(other, HashRing):
            return NotImplemented
        return (self.points_per_weight == (<HashRing>other).points_per_weight
                and self.current_weights() == (<HashRing>other).current_weights())

    def __repr__(self):
        return f"HashRing({self.weights!r}, virtual_nodes={self.points_per_weight})"

    def __reduce__(self):
        return type(self), (self.weights, self.points_per_weight), getattr(self, "__dict__", None)


cdef inline object find_owner(HashRing self, object key):
    cdef uint64_t position = hash_key(key)
    if not self.has_points:
        self.prepare()
    cdef uint32_t member = self.ring.members[dsm_hash_ring_find(&self.ring, position)]
    return <object><PyObject *>PyTuple_GET_ITEM(self.members, member)


def make_read_only(HashRing ring not None):
    """Make the ring refuse changes, and return it."""
    ring.read_only = True
    return ring


# Pickles name the class by this path, which never moves.
(<PyTypeObject *>HashRing).tp_name = "dsm_native.HashRing"
