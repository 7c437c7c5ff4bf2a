"""Bindings for the pools, queues and pipes of `dsm_native.mp`, which need no cluster.

Modules:
    call_queue        both ends of a pool's queue
    spool             the large messages of such a queue
    fifo              the stream behind an `mp.Queue`
    blocks            the large buffers of both, lent to a receiver
    pipe              the connections of `mp.Pipe`
"""
