# The node table, stripe placement and the progress of a rebalance. The rules are in
# csrc/mem/nodes.h, csrc/node/node_lifecycle.h and csrc/node/balance.h.
#
# These functions wait for the registry lock at most. _cluster/elastic.py waits for the results.
from cpython.mem cimport PyMem_Free, PyMem_Malloc

from dsm_native._native.values.codec cimport encode_key
from dsm_native._native.core cimport (
    DSM_NODES_MAX, DSM_OK, DSM_USAGE, dsm_nodes_catch_up, dsm_os_process_state, dsm_status,
    dsm_space_storeless,
    dsm_call, dsm_key, dsm_key_stripe, dsm_space, dsm_status_name, uint16_t, uint32_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call

from dsm_native.exceptions import UsageError


# A cimport of these from mailbox.pxd would load that module in every process.
cdef extern from "mem/space.h" nogil:
    ctypedef struct dsm_mailboxes_shm:
        pass
    dsm_mailboxes_shm *dsm_space_mailboxes(const dsm_space *space) noexcept
    void dsm_mailboxes_call(dsm_mailboxes_shm *all) noexcept


cdef extern from "stripe/route.h" nogil:
    ctypedef struct dsm_route:
        uint32_t count
        unsigned char nodes[5]
    dsm_status dsm_route_read(dsm_call *call, uint32_t stripe, dsm_route *out) noexcept


cdef extern from "proto/hash_ring.h" nogil:
    enum:
        DSM_HASH_RING_VIRTUAL_NODES


cdef extern from "proto/placement.h" nogil:
    enum:
        DSM_PLACEMENT_VIRTUAL_NODES_MAX
    ctypedef struct dsm_placement_list:
        pass
    ctypedef struct dsm_placement_rules:
        uint32_t stripe_count
        uint32_t copies
        const uint32_t *weights
        uint32_t virtual_nodes
    size_t dsm_placement_bytes(const dsm_placement_rules *placement) noexcept
    dsm_status dsm_placement_plan(const dsm_placement_rules *placement, void *scratch,
                                  dsm_placement_list *lists) noexcept


VIRTUAL_NODES = DSM_HASH_RING_VIRTUAL_NODES
VIRTUAL_NODES_MAX = DSM_PLACEMENT_VIRTUAL_NODES_MAX
WEIGHT_ONE = DSM_NODE_WEIGHT_ONE
WEIGHT_MAX = DSM_NODE_WEIGHT_MAX

cdef dict NAMES = {DSM_NODE_UP: "up", DSM_NODE_DRAINING: "draining", DSM_NODE_LEAVING: "leaving"}


def node_table(Handle handle):
    """Map any new nodes, and return {id: (state, weight in thousandths, segment number)}."""
    cdef Call call = Call(handle)
    cdef dsm_node_entry entry
    cdef unsigned node
    dsm_nodes_catch_up(&call.raw)
    found = {}
    for node in range(DSM_NODES_MAX):
        call.check(dsm_nodes_read(&call.raw, node, &entry), handle.name)
        if entry.state != DSM_NODE_FREE:
            found[node] = (NAMES[entry.state], entry.weight, entry.segment_number)
    return found


def worker_table(Handle handle):
    """Return `node_table` with the workers that run tasks but store nothing."""
    found = node_table(handle)
    found.update(dict.fromkeys(range(DSM_NODES_MAX, handle.space.layout.worker_max), ("up", 0, 0)))
    return found


def get_virtual_nodes(Handle handle):
    """Return the cluster's number of ring points per unit of weight."""
    handle_ready(handle)
    return handle.space.config.virtual_nodes


def locate_key(Handle handle, uint16_t region, key):
    """Return the key's stripe and the nodes of that stripe's route, primary first."""
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    cdef dsm_route route
    cdef uint32_t place
    handle_ready(handle)
    _keep = encode_key(key, scratch, handle, region, &encoded)
    cdef uint32_t stripe = dsm_key_stripe(handle.space, encoded.hash)
    cdef Call call = Call(handle)
    call.check(dsm_route_read(&call.raw, stripe, &route), handle.name)
    return stripe, [route.nodes[place] for place in range(route.count)]


def plan_placement(dict weights, uint32_t stripes, uint32_t copies, uint32_t virtual_nodes,
                   bytes current=None):
    """Plan as the coordinator does, without a cluster; for tests and benchmarks.

    Weights are in thousandths. The result and `current` hold five node ids per stripe, padded
    with 255.
    """
    cdef uint32_t by_node[DSM_NODES_MAX]
    cdef dsm_placement_rules placement = dsm_placement_rules(
        stripes, copies, &by_node[0], virtual_nodes
    )
    cdef size_t size = <size_t>stripes * sizeof(dsm_placement_list)
    cdef bytearray lists = bytearray(current or b"\xff" * size)
    cdef dsm_status status = DSM_USAGE
    cdef int node
    for node in range(DSM_NODES_MAX):
        by_node[node] = weights.get(node, 0)
    cdef void *scratch = PyMem_Malloc(dsm_placement_bytes(&placement))
    if scratch == NULL:
        raise MemoryError()
    if <size_t>len(lists) == size:
        status = dsm_placement_plan(&placement, scratch, <dsm_placement_list *><char *>lists)
    PyMem_Free(scratch)
    if status != DSM_OK:
        raise UsageError("cannot plan the placement: there is no node, or a number is out of range")
    return bytes(lists)


def node_state(Handle handle, int node):
    """Return a node's state: "up", "draining", "leaving", or "" if it does not exist."""
    cdef Call call = Call(handle)
    cdef dsm_node_entry entry
    if not 0 <= node < DSM_NODES_MAX:
        return "up" if dsm_space_storeless(handle.space, node) else ""
    if dsm_nodes_read(&call.raw, <unsigned>node, &entry) != DSM_OK:
        return ""
    return NAMES.get(entry.state, "")


def add_node(Handle handle, uint32_t weight):
    """Create a node with a segment and a share of the stripes, and return its id."""
    cdef Call call = Call(handle)
    cdef unsigned node = 0
    cdef dsm_status status
    with nogil:
        status = dsm_node_add(&call.raw, weight, &node)
    call.check(status, handle.name)
    dsm_mailboxes_call(dsm_space_mailboxes(call.raw.space))
    return node


def drain_node(Handle handle, unsigned node):
    """Mark a node as draining, so that the rebalance moves all stripes off it."""
    cdef Call call = Call(handle)
    cdef dsm_status status
    with nogil:
        status = dsm_node_drain(&call.raw, node)
    if status == DSM_USAGE:
        if call.raw.fault.right == 0:
            raise UsageError(
                f"cannot remove node {node}: cluster {handle.name!r} has no node {node}")
        raise UsageError(
            f"cannot remove node {node}: cluster {handle.name!r} would have fewer nodes "
            f"({call.raw.fault.left}) than replication_factor={call.raw.fault.right}; add a node "
            "first"
        )
    call.check(status, handle.name)
    dsm_mailboxes_call(dsm_space_mailboxes(call.raw.space))


def weigh_node(Handle handle, unsigned node, uint32_t weight):
    """Change the weight of a node that is up."""
    cdef Call call = Call(handle)
    cdef dsm_status status
    with nogil:
        status = dsm_node_weigh(&call.raw, node, weight)
    if status == DSM_USAGE:
        raise UsageError(
            f"cannot set the weight: cluster {handle.name!r} has no node {node}, or it is being "
            "removed"
        )
    call.check(status, handle.name)


def balance_state(Handle handle):
    """Return the progress of the rebalance as a dict. See dsm_balance_report."""
    handle_ready(handle)
    cdef dsm_balance_report report
    dsm_balance_read(handle.space, &report)
    blocked_by = None
    if report.blocked and report.blocked_by.pid:
        blocked_by = (report.blocked_by.pid, chr(dsm_os_process_state(&report.blocked_by)))
    why = dsm_status_name(report.blocked_status).decode() if report.blocked else ""
    return dict(report, blocked_why=why, blocked_by=blocked_by)


def set_pace(Handle handle, bytes_per_s):
    """Limit the bytes that a rebalance copies per second. 0 selects the default."""
    handle_ready(handle)
    dsm_balance_pace(handle.space, bytes_per_s)
