"""Cython bindings of the C core. They are internal: import `dsm_native` instead.

Cluster:
    handle            creating, attaching to and closing a cluster
    nodes             the node table, stripe placement and rebalancing
    members           events, and starting and signaling node processes
    check             verification, repair and losses
    faults            conversion of core statuses to exceptions, with address_space.py
    waiting           timeouts, waits for keys and process liveness
    listener          waits in event loops, with event_loops.py

Objects:
    reader, region    reads and writes of strong regions
    transaction       transactions over strong regions
    cache             the fast paths of caches
    view              pinned, zero-copy buffers
    codec             encoding of keys and values, with record_codec, pickles and keys.py
    series            series of Prometheus metrics

Replication:
    groups            settings, clock and emulated links of replicated regions
    replica_reader    reads of one replica
    replica           writes through a region's log
    anti_entropy      comparison and repair of replicas
    custom            consensus protocols written in Python
    mirror            the host's replica of etcd regions

Arrays:
    array             mappings and blocks, with dtypes.py
    array_directory   finding, creating and removing arrays
    array_notifier    change notifications through named semaphores
    pages             copying only the pages that differ

Synchronization:
    sync              the base class and wait loop of named primitives
    lock              locks and semaphores
    turns             the order of their waiters
    rendezvous        barriers, events and conditions
    queue             queues
    channel           broadcast channels
    sync_limit        the limits of semaphores, queues and channels
    atomics           counters and atomic arrays

Tasks:
    mailbox           records between a submitter and a node
    worker_channel    the submitter's end of a mailbox
    worker_endpoint   the node's end of all mailboxes
    payload           large arguments and results
    completion        interrupt-safe completion of futures

Checkpoints:
    checkpoint        the snapshot point and the scan
    frames            building and verifying frames
    reload            loading saved objects into a cluster

Algorithms, for direct use and for simulations:
    ring              the consistent hash ring
    vector_clock      vector clocks
    raft, paxos       consensus
    two_phase         two-phase commit
    detector          failure detection and membership
    replicas          conflict resolution, quorums and digests

hooks.py declares the calls from these modules to higher layers.
"""
