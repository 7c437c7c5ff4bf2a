# The steps that visit all channels for each task or reply. worker_channel.pyx includes this file.


@guarded
def feed_common(backlog, list channels, Wakeup wakeup, store_buffers=None):
    """Send one task of the common queue to each idle node, and then fill the windows.

    It omits the nodes of other programs (scheduling/placement.py).

    Args:
        store_buffers: Called with a channel and a task whose buffers are deferred. Returns whether
            to try that channel again. Without it, nothing is sent unless no other queue is in use.

    Returns:
        False if `Dispatcher.feed` must follow.
    """
    cdef WorkerChannel channel
    cdef Task deferred
    cdef int step, limit
    cdef bint is_any_unblocked = False
    if store_buffers is None and (backlog.lanes or backlog._nested or any(backlog.bound)):
        return False
    queue = backlog.common
    cdef set gone = backlog.gone
    # Step 0 prefers nodes that run no other process's task. Steps 1 and 2 skip nodes that are still
    # in the task that caused a reclaim. Steps 3 and 4 repeat them if that holds for all nodes.
    for step in range(0 if wakeup.others() else 1, 5):
        if step == 3 and is_any_unblocked:
            break
        limit = DSM_MAILBOX_SLOTS if step == 2 or step == 4 else 1
        for channel in channels:
            if not channel.incarnation or (gone and channel.node in gone) or channel.is_foreign():
                continue
            if step == 0:
                if channel.in_flight or not channel.idle():
                    continue
            elif step < 3:
                if channel.is_on_same_task():
                    continue
                is_any_unblocked = True
            if channel.in_flight >= min(channel.window, limit):
                continue
            while (deferred := channel.send_from(queue, min(channel.window, limit))) is not None:
                if store_buffers is None:
                    return False
                if not store_buffers(channel, deferred):
                    break
            if not queue:
                return True
    return is_any_unblocked


@guarded
def take_replies(list channels, arrived, double busy_s):
    """Call `take` and `adapt` on each channel.

    Return whether there was any reply, and the nodes whose mailboxes are corrupt.
    """
    cdef WorkerChannel channel
    cdef bint has_replies = False
    corrupt = ()
    for channel in channels:
        if not channel.incarnation:
            continue
        handle_ready(channel.handle)
        try:
            if dsm_mailbox_ring_has_input(&channel.box().to_sender) and channel.take(arrived):
                has_replies = True
                channel.adapt(busy_s)
        except CorruptError:
            corrupt += (channel.node,)
    return has_replies, corrupt


@guarded
def find_overloaded(list channels, set gone):
    """Return the fullest channel if a node is idle and any has work to give up, or else None."""
    cdef WorkerChannel channel, fullest = None
    cdef bint has_surplus = False, has_idle = False
    for channel in channels:
        has_surplus = has_surplus or channel.in_flight > 1 or len(channel.bundles) > 0
        if not channel.incarnation or (gone and channel.node in gone):
            continue
        has_idle = has_idle or not (
            channel.in_flight or channel.is_on_same_task() or channel.is_foreign())
        if fullest is None or channel.in_flight > fullest.in_flight:
            fullest = channel
    return fullest if has_surplus and has_idle else None
