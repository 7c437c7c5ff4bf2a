"""Bindings for a cluster as a whole: its handle, processes and health.

Modules:
    handle            creating, attaching to and closing a cluster
    nodes             the node table, stripe placement and rebalancing
    members           events, and starting and signaling node processes
    check             verification, repair and losses
    census            the bytes of regions, and the list of channels
    ring              the consistent hash ring
    budget            the memory budget of a process
    fork_holds        the named objects that a forked child inherits
    file_holders      the processes that have locked a file
"""
