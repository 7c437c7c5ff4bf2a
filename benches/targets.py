"""The benchmark rows: each has a label, a target that it must meet, an aim and a verdict.

Targets are defined only here. A row that could not be measured stays in the report with the reason.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Target:
    """One row. `at_least` sets the direction. A bound of None means no target."""

    name: str
    what: str
    must: float | None
    aim: float | None
    unit: str = "×"
    at_least: bool = False

    def bound(self, limit: float | None) -> str:
        if limit is None:
            return "–"
        return f"{'≥' if self.at_least else '≤'} {number(limit)} {self.unit}"

    def missed_by(self, value: float, limit: float) -> float:
        """How far beyond the limit, as a share of the limit; zero or less when it is kept."""
        return (limit - value) / limit if self.at_least else (value - limit) / limit

    def verdict(self, value: float) -> str:
        if self.must is not None:
            beyond = self.missed_by(value, self.must)
            if beyond > 0:
                return f"missed by {beyond:.1%}"
        if self.aim is None:
            return "met" if self.must is not None else "for information"
        beyond = self.missed_by(value, self.aim)
        aim = "the aim too" if beyond <= 0 else f"the aim missed by {beyond:.1%}"
        return f"met, {aim}" if self.must is not None else aim.replace(" too", " met")


def number(value: float) -> str:
    """Three significant digits, no exponent."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


TARGETS = (
    Target("get_dict", "get, 64 B, 2 replicas / dict.get", 1.6, 1.2),
    Target("get_lmdb", "get, 64 B, 2 replicas / py-lmdb, one transaction per read", 0.28, None),
    Target("get_lmdb_long", "get, 64 B, 2 replicas / py-lmdb, one long transaction", None, 0.5),
    Target("put_1_lmdb", "put, 64 B, 1 replica / py-lmdb, one transaction per put", 0.30, 0.20),
    Target("put_2_lmdb", "put, 64 B, 2 replicas / py-lmdb, one transaction per put", 0.45, 0.30),
    Target("get_many", "get_many of 1,000, per item / get", 0.6, 0.35),
    Target("put_many_1", "put_many of 1,000, 1 replica, per item / put", 0.6, 0.35),
    Target("put_many_2", "put_many of 1,000, 2 replicas, per item / put", 0.6, 0.35),
    Target("put_large", "put, 1 MiB, 1 replica / np.copyto", 1.3, 1.1),
    Target("record_put_lmdb", "put of a 300 B record / py-lmdb with pickle", 1.0, 0.6),
    Target("record_get_lmdb", "get of a 300 B record / py-lmdb with pickle", 0.6, 0.4),
    Target("dataclass_put", "put of a dataclass / py-lmdb with pickle", 0.6, 0.3),
    Target("dataclass_get", "get of a dataclass / py-lmdb with pickle", 0.6, 0.3),
    Target("typed_row_put", "put of a datetime, Decimal and UUID / py-lmdb with pickle", 0.4, 0.2),
    Target("typed_row_get", "get of a datetime, Decimal and UUID / py-lmdb with pickle", 0.4, 0.2),
    Target("json_put", "put of 20 KB of nested JSON / py-lmdb with pickle", 0.9, 0.6),
    Target("json_get", "get of 20 KB of nested JSON / py-lmdb with pickle", 0.9, 0.6),
    Target("other_put", "encoding in a put, slowest other small value / pickle.dumps", 1.5, None),
    Target("other_get", "decoding in a get, slowest other small value / pickle.loads", 1.5, None),
    Target("typed_key", "get with a UUID, date or enum key / with a string", 4.0, 2.0),
    Target("memoize_keywords", "memoize hit with keywords / with positional arguments", 3.0, 1.5),
    Target("busy_get", "get of 10 KB beside a busy thread / pickle.loads from a dict", 3.0, 1.5),
    Target("put_new_lmdb", "put_many of 1,000,000 new keys / py-lmdb putmulti", 1.2, 0.8),
    Target("items_lmdb", "items() over 1,000,000 keys / py-lmdb cursor", 1.5, 1.0),
    Target("memory_redis", "memory per 1,100 B value, 1 replica / Redis", 1.1, 0.95),
    Target("view_bytes", "view 1 MiB memoryview / py-lmdb buffers=True", 0.5, 0.25),
    Target("view_array", "view 1 MiB ndarray / py-lmdb buffers=True", 0.7, 0.5),
    Target("scale_read", "2 processes, reads: scaling / two dict loops", 0.93, 0.98, at_least=True),
    Target(
        "scale_write",
        "2 processes, writes to different keys: scaling / two dict loops",
        0.85,
        0.95,
        at_least=True,
    ),
    Target(
        "scale_zipf",
        "2 processes, 95/5 Zipf mix: scaling / two dict loops",
        0.85,
        0.95,
        at_least=True,
    ),
    Target("threads_read", "2 threads, reads: scaling / 2 processes", 0.85, 0.95, at_least=True),
    Target(
        "threads_write",
        "2 threads, writes to different keys: scaling / 2 processes",
        0.85,
        0.95,
        at_least=True,
    ),
    Target(
        "threads_cache", "2 threads, cache hits: scaling / 2 processes", 0.85, None, at_least=True
    ),
    Target("same_total", "2 processes, same key: total rate / 1 process", 0.4, 0.6, at_least=True),
    Target(
        "same_share",
        "2 processes, same key: smaller share of the operations",
        25.0,
        None,
        "%",
        at_least=True,
    ),
    Target("kill_p99", "SIGKILL of a lock holder until the next write, p99", 1000.0, 100.0, "µs"),
    Target("kill_p50", "SIGKILL of a lock holder until the next write, p50", None, None, "µs"),
    Target("death_p99", "exit of a lock holder until the next write, p99", None, None, "µs"),
    Target("dying_p99", "SIGKILL of a lock holder until it has exited, p99", None, None, "µs"),
    Target(
        "death_known", "SIGKILL of a node until all survivors are notified, p99", 5.0, 1.0, "ms"
    ),
    Target(
        "stall_reader",
        "extra stall of a reader when a node dies",
        5.0,
        1.0,
        "ms",
    ),
    Target(
        "stall_writer",
        "extra stall of a writer when a node dies",
        20.0,
        None,
        "ms",
    ),
    Target(
        "node_serving", "SIGKILL of a node until its replacement serves, p99", 500.0, None, "ms"
    ),
    Target(
        "hung_replaced",
        "SIGSTOP of a node until its replacement serves, minus the timeout, p99",
        500.0,
        None,
        "ms",
    ),
    Target(
        "rebuild_copy",
        "re-replication rate, 1 GiB of touched pages / np.copyto",
        0.5,
        None,
        at_least=True,
    ),
    Target("scrub_put_p99", "put p99 during scrubbing / without", 3.0, None),
    Target(
        "rebalance_share", "data moved by a rebalance / the ideal share, worst case", 1.15, None
    ),
    Target("ring_lookup", "uhashring get_node / HashRing.node_for", 30.0, None, at_least=True),
    Target("ring_planning", "planning 65,536 stripes on 60 nodes", None, None, "ms"),
    Target("rebalance_put_p99", "put p99 during a rebalance / without", 3.0, None),
    Target("rebalance_put_max", "slowest put during a rebalance", None, None, "µs"),
    Target("node_add", "add_node until the node runs tasks", None, None, "ms"),
    Target("node_remove", "remove_node, including the move of its data", None, None, "ms"),
    Target("heartbeats", "CPU use of 16 idle nodes, share of one CPU", 1.0, None, "%"),
    Target(
        "page_diff",
        "page diff and copy rate, 256 MiB with 1% changed / memory bandwidth",
        0.7,
        None,
        at_least=True,
    ),
    Target(
        "scale_heat",
        "2 workers, heat equation: scaling / two independent processes",
        0.9,
        None,
        at_least=True,
    ),
    Target(
        "scale_kmeans",
        "2 workers, k-means: scaling / two independent processes",
        0.9,
        None,
        at_least=True,
    ),
    Target("heat_joblib", "2 workers, heat equation / joblib, memmapping", None, None),
    Target("heat_ray", "2 workers, heat equation / Ray", None, None),
    Target(
        "replica_get", "get from the home replica, 3 replicas / get in a strong region", 1.1, None
    ),
    Target("replica_strong", "get with consistency=strong / get in a strong region", 5.0, None),
    Target("replica_put_sequential", "sequential put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_put_causal", "causal put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_put_eventual", "eventual put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_seen", "replication lag of a put, p50", 100.0, None, "µs"),
    Target("replica_seen_late", "replication lag of a put, p99", 2_000.0, None, "µs"),
    Target(
        "replica_idle", "CPU use of 5 idle replicated regions, share of one CPU", None, None, "%"
    ),
    Target("replica_memory", "memory per 64 B object, all 3 replicas", None, None, "B"),
    Target(
        "vector_clock_merge",
        "vector-clock merges per second, 16 nodes / dict merges",
        5.0,
        None,
        at_least=True,
    ),
    Target("repair_scaling", "repair of 2,000 keys among 1,000,000 / among 100,000", 2.0, None),
    Target("repair_time", "repair of 2,000 keys among 1,000,000", None, None, "ms"),
    Target("anti_entropy_idle", "CPU use of idle anti-entropy, share of one CPU", 0.5, None, "%"),
    Target("agreed_put", "Raft put, 3 members, one at a time, p50", 250.0, None, "µs"),
    Target(
        "agreed_pysyncobj",
        "Raft puts per second, concurrent / PySyncObj",
        10.0,
        None,
        at_least=True,
    ),
    Target(
        "agreed_etcd",
        "Raft puts per second, concurrent / etcd without fsync",
        20.0,
        None,
        at_least=True,
    ),
    Target("agreed_kill", "SIGKILL of the leader until the next put, p99", 50.0, None, "ms"),
    Target(
        "agreed_cut",
        "partition of the leader until a new one leads, worst case",
        3.0,
        None,
        "timeouts",
    ),
    Target("agreed_idle", "CPU use of 5 idle consensus regions, share of one CPU", 1.0, None, "%"),
    Target("near_get", "get from the host's replica of an etcd region / local get", 1.5, None),
    Target(
        "near_seen", "replication lag to another host after a put returns, p50", 5.0, None, "ms"
    ),
    Target("etcd_put", "puts per second / direct requests to etcd", 0.8, None, at_least=True),
    Target(
        "etcd_get", "strong gets per second / direct requests to etcd", 0.8, None, at_least=True
    ),
    Target("hosts_dask", "tiny tasks per second, 2 hosts / Dask alone", 50.0, None, at_least=True),
    Target("transaction_put", "transaction that writes 4 keys / four puts", 3.0, None),
    Target(
        "transaction_update", "transaction that reads and writes 4 keys / four puts", None, None
    ),
    Target("cache_hit", "cache hit, 64 B / get", 1.5, None),
    Target("cache_hit_ttl", "cache hit with a TTL, 64 B / get", 1.5, None),
    Target("cache_hit_live", "hit on a list of 10,000 numbers, live=True", 1.0, None, "µs"),
    Target("memoize_lru", "memoize hit / functools.lru_cache", 3.0, None),
    Target("memoize_diskcache", "diskcache memoize hit / dsm_native", 20.0, None, at_least=True),
    Target(
        "memoize_dogpile", "dogpile.cache hit with Redis / dsm_native", 20.0, None, at_least=True
    ),
    Target("memoize_django", "Django Redis backend hit / dsm_native", 20.0, None, at_least=True),
    Target("cache_bounded", "bounded cache with a TTL, Zipf keys / warp_cache, shared", 1.0, 0.5),
    Target("cache_evict", "cache put of a record that evicts / warp_cache, shared", 2.0, 1.0),
    Target("cache_full_store", "cache put that evicts in a full store / at the bound", 2.0, None),
    Target("cache_scaling", "2 processes that both evict / 1 process", 1.3, None, at_least=True),
    Target("memoize_miss", "bounded memoize miss / cachetools TTLCache", 1.5, 0.5),
    Target("cache_counter", "counter with a TTL / add of a region", 1.5, 1.1),
    Target("cache_write_back", "write-back put of a record / Redis SET", 0.06, 0.03),
    Target("loader_killed", "SIGKILL of a loader until the next one starts", 1.0, None, "ms"),
    Target("hit_ratio", "hit ratio at 1,024 entries, gain over LRU", 2.0, None, "points", True),
    *(
        Target(f"hit_ratio_{name}", f"hit ratio, {what}, gain over LRU", None, None, "points", True)
        for name, what in {
            "zipf": "Zipf keys",
            "scans": "Zipf keys and scans",
            "shifting": "shifting working set",
            "sliding": "sliding window",
            "read_once": "entries that are read once",
        }.items()
    ),
    Target("lock_alone", "named lock, uncontended / multiprocessing.Lock", None, None),
    Target("lock_contended", "named lock, 2 processes / multiprocessing.Lock", None, None),
    Target("lock_handoff", "named lock, handover to a waiter / multiprocessing.Lock", None, None),
    Target("channel_put_get", "put and get of an integer on a channel / iceoryx2", 0.5, 0.25),
    Target("waiters_redis", "delay of a message, 1,000 idle waiters / Redis pub/sub", 0.5, 0.2),
    Target("waiters_crowded", "delay of a message, 10,000 idle waiters / one waiter", 2.0, 1.2),
    Target("waiters_cpu", "CPU use of 10,000 idle waiters", 2.0, 0.2, "% of a core"),
    Target("workers_memory", "memory per worker, 256 workers / 8 (oversubscribed)", 1.25, 1.0),
    Target("workers_idle", "idle CPU per worker, 256 workers / 8 (oversubscribed)", 1.25, 1.0),
    Target("workers_task", "time of a task per worker, 256 workers / 8 (oversubscribed)", 1.0, 0.1),
    Target("list_keys_beside", "list 100 keys beside a region of 1,000,000 / alone", 3.0, 1.2),
    Target("list_items_beside", "list 100 items beside a region of 1,000,000 / alone", 3.0, 1.2),
    Target(
        "list_cache_beside", "list a cache of 100 beside a region of 1,000,000 / alone", 3.0, 1.2
    ),
    Target("prefix_redis", "20 keys with a prefix among 500,000 / Redis SCAN MATCH", 0.15, 0.05),
    Target(
        "key_lock_value", "lock a key, change it, unlock / multiprocessing.Lock and Value", 3.0, 1.5
    ),
    Target(
        "array_row_write", "atomic write of an array row / multiprocessing.Lock and numpy", 3.0, 1.5
    ),
    Target("queue_records", "queue of records between two processes / faster-fifo", 0.5, 0.25),
    Target(
        "histogram_observe",
        "labeled histogram observe / prometheus_client in multiprocess mode",
        0.35,
        0.15,
    ),
    Target("managed_list", "managed list of ints, append and index / multiprocessing", 0.15, 0.08),
    Target(
        "managed_list_records",
        "managed list of records, append and index / multiprocessing",
        0.15,
        0.08,
    ),
    Target("startup_script", "script that imports, opens and reads one key / diskcache", 1.1, 0.7),
    Target(
        "startup_script_bare",
        "script that imports, opens and reads one key / diskcache without Django",
        1.1,
        0.7,
    ),
    Target("queue_echo", "queue round trip, 64 B / multiprocessing.Queue", None, None),
    Target(
        "queue_throughput",
        "queue items per second, 64 B / multiprocessing.Queue",
        5.0,
        None,
        at_least=True,
    ),
    Target("task_asleep_pool", "task round trip, worker asleep / ProcessPoolExecutor", 0.6, None),
    Target("task_spinning_pool", "task round trip, worker spins / ProcessPoolExecutor", 0.25, None),
    Target(
        "tasks_pool",
        "tiny tasks per second, no chunks / ProcessPoolExecutor",
        4.0,
        10.0,
        at_least=True,
    ),
    Target("tasks_joblib", "tiny tasks per second / joblib's batches", 1.0, 2.0, at_least=True),
    Target(
        "task_array_pool",
        "task with a 1 MiB array: ProcessPoolExecutor / dsm_native",
        30.0,
        60.0,
        at_least=True,
    ),
    Target(
        "task_array_pool_seasoned",
        "task with a 1 MiB array, after freeing 31 MiB: ProcessPoolExecutor / dsm_native",
        None,
        None,
        at_least=True,
    ),
    Target("task_asleep_ray", "task round trip, worker asleep / Ray", None, None),
    Target("task_spinning_ray", "task round trip, worker spins / Ray", None, None),
    Target("actor_call_ray", "actor call / Ray", 0.15, None),
    Target("tasks_ray", "tiny tasks per second / Ray", None, None, at_least=True),
    Target("task_chain_ray", "chain of 1,000 dependent tasks / Ray", 0.15, None),
    Target(
        "task_array_ray", "task with a 1 MiB array: Ray / dsm_native", None, None, at_least=True
    ),
    Target("map_cluster_integers", "1,000,000 integers: `cluster.map` / forked Pool", 1.0, 0.5),
    Target("map_integers", "1,000,000 integers: `Pool.map` / forked Pool", 1.0, 0.5),
    Target("map_best_peer", "the same / the faster of forked Pool and mpire", 1.0, 0.5),
    Target("map_words", "300,000 lines split into words: `Pool.map` / forked Pool", 1.0, 0.6),
    Target("map_script", "a script with pandas, 16 items on `Pool(4)` / forked Pool", 1.3, 1.05),
    Target("map_short_tasks", "2,000 tasks of 0.5 ms: `Pool.map` / forked Pool", 1.05, 1.0),
    Target("map_frame_groups", "200 groups with a text column: `Pool.map` / forked Pool", 0.6, 0.3),
    Target("map_large_results", "results of 16 MB: `Pool.map` / forked Pool", 0.16, None),
    Target("map_array_blocks", "16 blocks of an array: `Pool.map` / forked Pool", 0.15, None),
    Target("task_grid_search", "GridSearchCV, 120 fits on 40 MB: dsm_native / loky", 1.0, 0.85),
    Target("task_frame_groups", "200 groups of 2,000,000 rows: dsm_native / forked Pool", 0.6, 0.3),
    Target(
        "task_read_only_array",
        "task with a read-only 1 MiB array: dsm_native / ProcessPoolExecutor",
        1 / 30,
        1 / 60,
    ),
    Target(
        "task_read_only_map",
        "map over 100 read-only 1 MiB arrays: dsm_native / ProcessPoolExecutor",
        None,
        None,
    ),
    Target(
        "task_state_dict",
        "4 workers open a 400 MB state_dict: dsm_native / torch.load(mmap=True)",
        1.0,
        0.5,
    ),
    Target(
        "task_state_dict_read",
        "4 workers open a state_dict and read every page: dsm_native / torch.load(mmap=True)",
        None,
        None,
    ),
    Target("frame_view", "view of a 480 MB DataFrame, 4 workers at once", 2.0, 1.0, "ms"),
    Target(
        "frame_joblib",
        "opening the DataFrame: joblib.load with mmap / view",
        1.0,
        None,
        at_least=True,
    ),
    Target("frame_pickle", "opening the DataFrame: pickle.load / view", 100.0, None, at_least=True),
    Target("frame_ray", "opening the DataFrame: ray.get / view", None, None, at_least=True),
    Target("data_set", "random read of one of 200,000 records, 4 loaders", None, None, "µs"),
    Target("data_set_lmdb", "random record read / py-lmdb, one transaction per epoch", None, None),
    Target("lifetime", "opening and closing a cluster of 4 nodes", 0.8, None, "s"),
    Target(
        "checkpoint_dd", "checkpoint rate, 1 MiB values / dd with fsync", 0.5, None, at_least=True
    ),
    Target(
        "checkpoint_dd_small",
        "checkpoint rate, 1,000 B values / dd with fsync",
        0.5,
        0.8,
        at_least=True,
    ),
    Target("restore", "restore rate, 1 GiB of 1 MiB values", None, None, "GB/s", at_least=True),
    Target(
        "restore_small", "restore rate, 1 GiB of 1,000 B values", None, None, "GB/s", at_least=True
    ),
    Target("checkpoint_put_p99", "put p99 during checkpoints / without", 3.0, None),
    Target("checkpoint_put_max", "slowest put during checkpoints", None, None, "µs"),
    Target("memory", "memory overhead per 64 B object, 1 replica", 96.0, 64.0, "B"),
)
BY_NAME = {target.name: target for target in TARGETS}
