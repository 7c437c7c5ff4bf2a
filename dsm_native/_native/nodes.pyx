# Which nodes there are, adding and removing them, and how far a rebalance has come. The rules are
# csrc/mem/nodes.h, csrc/node/node_lifecycle.h, csrc/node/balance.h; cluster/elastic.py waits.
#
# All functions take a Handle and block for at most the registry lock.
from dsm_native._native.core cimport (
    DSM_NODES_MAX, DSM_OK, DSM_USAGE, dsm_nodes_catch_up, dsm_os_process_state, dsm_status,
    dsm_status_name, uint32_t,
)
from dsm_native._native.handle cimport Handle, handle_ready
from dsm_native._native.mailbox cimport dsm_mailboxes_call, dsm_space_mailboxes
from dsm_native._native.waiting cimport Call

from dsm_native.exceptions import UsageError

WEIGHT_ONE = DSM_NODE_WEIGHT_ONE
WEIGHT_MAX = DSM_NODE_WEIGHT_MAX

cdef dict NAMES = {DSM_NODE_UP: "up", DSM_NODE_DRAINING: "draining", DSM_NODE_LEAVING: "leaving"}


def node_table(Handle handle):
    """The nodes that there are: {id: (state, weight in thousandths, build)}; maps what is new."""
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


def node_state(Handle handle, int node):
    """State of one node: "up", "draining", "leaving", or "" if there is none."""
    cdef Call call = Call(handle)
    cdef dsm_node_entry entry
    if not 0 <= node < DSM_NODES_MAX:
        return ""
    if dsm_nodes_read(&call.raw, <unsigned>node, &entry) != DSM_OK:
        return ""
    return NAMES.get(entry.state, "")


def add_node(Handle handle, uint32_t weight):
    """Gives a free id a segment and a share of the stripes; the id."""
    cdef Call call = Call(handle)
    cdef unsigned node = 0
    cdef dsm_status status
    with nogil:
        status = dsm_node_add(&call.raw, weight, &node)
    call.check(status, handle.name)
    dsm_mailboxes_call(dsm_space_mailboxes(call.raw.space))
    return node


def drain_node(Handle handle, unsigned node):
    """Has the node drain; whoever rebalances moves everything away from it."""
    cdef Call call = Call(handle)
    cdef dsm_status status
    with nogil:
        status = dsm_node_drain(&call.raw, node)
    if status == DSM_USAGE:
        if call.raw.fault.right == 0:
            raise UsageError(f"cluster {handle.name!r} has no node {node}")
        raise UsageError(
            f"without node {node} cluster {handle.name!r} would have fewer nodes, "
            f"{call.raw.fault.left}, than replication_factor={call.raw.fault.right}; add one first")
    call.check(status, handle.name)
    dsm_mailboxes_call(dsm_space_mailboxes(call.raw.space))


def weigh_node(Handle handle, unsigned node, uint32_t weight):
    """Changes the share of a node that is up."""
    cdef Call call = Call(handle)
    cdef dsm_status status
    with nogil:
        status = dsm_node_weigh(&call.raw, node, weight)
    if status == DSM_USAGE:
        raise UsageError(
            f"cluster {handle.name!r} has no node {node}, or it is being removed and has no share")
    call.check(status, handle.name)


def balance_state(Handle handle):
    """How far the rebalance has come, as a dict; see dsm_balance_report."""
    handle_ready(handle)
    cdef dsm_balance_report report
    dsm_balance_read(handle.space, &report)
    blocked_by = None
    if report.blocked and report.blocked_by.pid:
        blocked_by = (report.blocked_by.pid, chr(dsm_os_process_state(&report.blocked_by)))
    why = dsm_status_name(report.blocked_status).decode() if report.blocked else ""
    return dict(report, blocked_why=why, blocked_by=blocked_by)


def set_pace(Handle handle, bytes_per_s):
    """Limits what a rebalance copies in a second; 0: the default."""
    handle_ready(handle)
    dsm_balance_pace(handle.space, bytes_per_s)
