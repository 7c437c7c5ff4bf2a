"""Bindings for named synchronization primitives, queues and channels.

Modules:
    sync              the base class and wait loop of named primitives
    lock              locks and semaphores
    turns             the order of their waiters
    rendezvous        barriers, events and conditions
    queue             queues
    channel           broadcast channels
    sync_limit        the limits of semaphores, queues and channels
    atomics           counters and atomic arrays
    listener          waits in event loops, with event_loops.py
"""
