"""Bindings that carry tasks and results between the processes of a cluster.

Modules:
    mailbox           records between a submitter and a node
    worker_channel    the submitter's end of a mailbox
    worker_endpoint   the node's end of all mailboxes
    payload           large arguments and results
    completion        interrupt-safe completion of futures
    actor_calls       the steps that every call of an actor takes
    item_pickles      pickles of the small items of a bundle
    sigterm           the signal handler of workers and actors
    lending           a client's redirected output, for workers to write to
    task_lock         the lock that makes these steps atomic without the GIL
    call_meter        counts and times of a function's calls
    watch             detection of changes within objects
    object_graph      searches of the objects that values refer to
    attempt.pxd       declarations from csrc/mem/attempt.h
"""
