"""Cython bindings of the C core. They are internal: import `dsm_native` instead.

The folder also has the plain Python modules that the bindings need. It imports only `exceptions`,
and reaches higher layers through `hooks`.

Packages:
    cluster           the handle, the node table, events and verification
    values            the encoding of keys and values
    regions           strong regions, transactions, key locks, etcd mirrors and metrics
    caches            the fast paths of caches
    replication       replicated and consensus regions
    arrays            shared arrays
    hashtable         the calls of `HashTable`
    frozen            frozen containers
    primitives        locks, barriers, queues, channels and counters
    tasks             the tasks of a cluster: mailboxes, bundles and payloads
    mp                the pools, queues and pipes of `dsm_native.mp`
    managers          the storage of `mp.Manager`'s dicts and lists
    checkpoints       saving and loading
    lifetime          the rules for the end of a cluster, in plain Python for the guard
    sqlite            the connections of `stores.SQLite`
    testing           the protocol cores, for the simulator

Modules that the packages share:
    loader              imports every binding from the one shared object
    retained            the import finder, which also restores modules that a test has removed
    core.pxd            declarations from the C headers
    free_threading.pxd  what replaces the GIL in a free-threaded build
    gil.pxd             the rule for when a call releases the GIL
    faults              conversion of core statuses to exceptions, with address_space.py
    waiting             timeouts, waits for keys and process liveness
    stalls              waits of coroutines for a lock that a stopped process may hold
    forks               fork handlers that also follow a fork by C code
    huge_pages          mappings of shared memory outside a cluster
    data_limit          the exemption of shared data from `memory_limit`
    stack_report        a worker's stack, for its owner to read
    open_items          the queue items that running tasks have not acknowledged
    weak_set            a weak set that threads may change during an iteration
    parsing             conversion of arguments to plain values
    steady_time         clocks and sleeps that a test cannot replace
    hooks               the calls from these modules to higher layers
    upstream            patches and private names of other packages
    containers          reducers for tensors and data frames; stored pickles name this module
"""

import sys

from dsm_native._native.retained import PackageFinder

sys.meta_path.insert(0, PackageFinder)
