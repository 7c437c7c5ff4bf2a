"""The rows, and the reasons why some public methods have none.

A row is one line of Python that uses the names of `subjects.py`. It must leave them as it found
them, because it runs thousands of times. It may use `await`. A row covers each method that it calls
on a subject. `tests/style/test_benchmark_rows.py` fails for a public method that is not covered.
"""

import re
from typing import NamedTuple

from benches.calls.values import KEYS, VALUES

PLAIN = "pickle.loads(plain['a'])"
ECHO = "echo()"


class Row(NamedTuple):
    statement: str
    baseline: str = PLAIN  # plain Python that a condition should slow down as much
    waits: bool = False  # for another process, so a condition may also delay it like ECHO


def on(subjects: str, *templates: str) -> list[str]:
    """Return each template for each of the subjects, whose name replaces the `$`."""
    return [template.replace("$", name) for name in subjects.split() for template in templates]


MAPPING = (
    "$.get('a')",
    "$.get('absent')",
    "$['a']",
    "'a' in $",
    "len($)",
    "list($)",
    "list($.keys())",
    "list($.values())",
    "list($.items())",
    "$['a'] = 1",
    "$.update(ten)",
    "$.setdefault('a', 1)",
    "$['z'] = 1; del $['z']",
    "$['z'] = 1; $.pop('z')",
    "key, value = $.popitem(); $[key] = value",
    "$.clear(); $.update(hundred)",
)
REGION = (
    *MAPPING,
    "list($.keys(prefix='a'))",
    "list($.items(prefix='a'))",
    "$['z'] = 1; $.clear(prefix='z')",
    "$.get_many(ten)",
    "$.get_versioned('a')",
    "$.view('a')",
    "$.wait('a', newer_than=0)",
    "await $.wait_async('a', newer_than=0)",
    "$.nodes_for('a')",
    "$.put('a', 1)",
    "await $.get_async('a')",
    "await $.put_async('a', 1)",
    "$.put_many(ten)",
    "$.put('z', 1); $.delete('z')",
    "await $.put_async('z', 1); await $.delete_async('z')",
    "$.add('n', 1)",
    "with $.lock('a'): pass",
)
REPLICAS = ("$.get_stamped('a')", "$.at(0)", "$.lag()", "$.catch_up()")
STEPS = (
    "tx['n'] += 1",
    "tx.put('a', tx.get('a')); tx.add('n', 1); 'a' in tx",
    "tx.update(ten); tx.setdefault('a', 1)",
    "del tx['a']; tx['a'] = 1; tx.delete('a'); tx.pop('a', 0); tx['a'] = 1",
)
TRANSACTION = (
    "$.transact(id)",
    *(f"with $.transaction() as tx: {step}" for step in STEPS),
    "with $.transaction() as tx: tx.region($)",
    "tx = $.transaction(); tx['a'] = 1; tx.commit()",
    "tx = $.transaction(); tx['a'] = 1; tx.discard()",
)

# Calls that need no other process.
CALLS = [
    "0 in array",
    "dsm.thaw(dsm.freeze(ten))",
    *on("frozen_dict frozen_list frozen_set", "'a' in $", "len($)", "list($)", "$.copy()"),
    *on("frozen_dict", "$['a']", "$.get('a')", "$.keys(), $.values(), $.items(), $.fromkeys(ten)"),
    *on("frozen_list", "$[0]", "$.index('a'), $.count('a')"),
    *on("frozen_set", "$.isdisjoint(ten), $.issubset(ten), $.issuperset(ten), $.union(ten)"),
    *on("frozen_set", "$.intersection(ten), $.difference(ten), $.symmetric_difference(ten)"),
    *on("region cache causal eventual", *REGION),
    *on("causal eventual", *REPLICAS),
    *on("region cache", "$.apply('n', abs)"),
    *on("region", *TRANSACTION, "$.snapshot()"),
    *(f"with region.transaction() as both: tx = both.region(other); {step}" for step in STEPS),
    *(f"store.get({key})" for key in KEYS),
    *(f"store.put({key}, 1)" for key in KEYS),
    # Caches
    "cache.put('a', 1, ttl=600)",
    "cache.put_if_absent('a', 1)",
    "cache.touch('a', 600)",
    "cache.remaining('a')",
    "cache.increment('n')",
    "cache.get_or_load('a', int)",
    "cache.get_or_load('z', str); cache.invalidate('z')",
    "cache.cache_info()",
    "cache.broadcast(1)",
    "await cache.get_or_load_async('a', int)",
    "through['a']; through.invalidate('a')",
    "through.put('a', 1)",
    "with through.changing('a'): pass",
    "behind.put('a', 1)",
    "behind.put('a', 1); behind.flush()",
    "behind.parked()",
    "memoized(1)",
    "memoized(1, page=2, order='name')",
    "memoized([1, 2, 3])",
    "memoized(2); memoized.cache_invalidate(2)",
    "memoized(2); memoized.cache_clear()",
    "memoized.cache_info()",
    # The cluster
    "dsm.open(cluster.name)",
    "cluster['a']",
    "cluster['a'] = 1",
    "'a' in cluster",
    "cluster['z'] = 1; del cluster['z']",
    "cluster.transact(id)",
    "with cluster.transaction() as tx: tx['a'] = 1",
    "cluster.region('named')",
    "cluster.cache('named cache')",
    "cluster.array('named', (8,), 'f4')",
    "cluster.atomic('named atomic', 'int64', (8,))",
    "cluster.barrier('named barrier', 1)",
    *on("channel condition counter event lock queue semaphore", "cluster.$('named $')"),
    "cluster.stats()",
    "cluster.events()",
    "cluster.failures()",
    "cluster.session()",
    "with session: session.region('causal', consistency='causal')",
    "session.token()",
    "causal.put('a', 1); queue.put(1); queue.get()",
    "with lock: causal.put('a', 1)",
    "clock.time(clock.now())",
    # Synchronization
    *on("key_lock lock semaphore condition", "with $: pass", "async with $: pass"),
    *on("key_lock lock semaphore condition", "$.acquire(); $.release()"),
    *on("key_lock lock semaphore", "await $.acquire_async(); $.release()"),
    "key_lock.acquire_within(1); key_lock.release()",
    "key_lock.locked()",
    "lock.locked()",
    "condition.locked()",
    "lock.owned()",
    "with condition: condition.notify()",
    "with condition: condition.notify_all()",
    "with condition: condition.wait(0)",
    "with condition: condition.wait_for(lambda: True)",
    "async with condition: await condition.wait_async(0)",
    "async with condition: await condition.wait_for_async(lambda: True)",
    "event.is_set()",
    "event.set(); event.wait(); event.clear()",
    "event.set(); await event.wait_async(); event.clear()",
    "barrier.wait()",
    "await barrier.wait_async()",
    "counter.add()",
    "counter.get()",
    "counter.reset()",
    "atomic.load(3)",
    "atomic.compare_exchange(1, 1, 3)",
    *on("store exchange fetch_add fetch_sub fetch_and fetch_or fetch_xor", "atomic.$(1, 3)"),
    "queue.put(1); queue.get()",
    "queue.put(text_10KB); queue.get()",
    "queue.put(ndarray_1MB); queue.get()",
    "queue.put_nowait(1); queue.get_nowait()",
    "await queue.put_async(1); await queue.get_async()",
    *on("qsize empty full", "queue.$()"),
    "jobs.put(1); jobs.get(); jobs.task_done()",
    "jobs.put(1); delivery = jobs.take(); delivery.ack()",
    "jobs.put(1); delivery = jobs.take(); delivery.nack(); jobs.take().ack()",
    "jobs.put(1); delivery = await jobs.take_async(); delivery.ack()",
    "with (delivery := jobs.put(1) or jobs.take()): pass",
    "jobs.join()",
    "await jobs.join_async()",
    "channel.put(1); channel.get()",
    "channel.put(1); await channel.get_async()",
    # Arrays
    "len(array)",
    "with array.writing(row): pass",
    "with array.reading(row): pass",
    "array.snapshot(row)",
    "array.copy_from(vector, row)",
    "array[row]",
    "array[row] = vector",
    "list(array)",
    "dsm.share(vector)",
    "dsm.zeros(128)",
    "array.fill(0)",
    *on("versions tiles torn stats", "array.$()"),
    # Hash tables
    *on("minimum maximum put", "counts.$(['a', 'b'], 1)"),
    *on("get contains claim", "counts.$(['a', 'b'])"),
    "counts.add(['a', 'b'], 0)",
    "counts.delete(['absent'])",
    *on("counts", "$['a']", "'a' in $", "len($)", "$.most_common(3)", "$.to_numpy()"),
    # Managed objects
    *on("shared_dict", *MAPPING),
    "shared_dict.copy()",
    "shared_dict.fromkeys('ab')",
    "50 in shared_set",
    "len(shared_set)",
    "list(shared_set)",
    "shared_set.copy()",
    *on("union intersection difference symmetric_difference", "shared_set.$(ten)"),
    *on("issubset issuperset isdisjoint", "shared_set.$(ten)"),
    *on("discard remove", "shared_set.add(-1); shared_set.$(-1)"),
    "shared_set.add(shared_set.pop())",
    "shared_set.difference_update(ten); shared_set.update(ten)",
    "shared_set.symmetric_difference_update(ten)",
    "shared_set.intersection_update(range(100))",
    "shared_set.clear(); shared_set.update(range(100))",
    *on("shared_list shared_array", "$[5]", "$[5] = 5", "len($)", "list($)"),
    "50 in shared_list",
    "shared_list.index(50)",
    "shared_list.count(50)",
    "shared_list.copy()",
    "shared_list.append(1); shared_list.pop()",
    "shared_list.insert(5, -1); shared_list.remove(-1)",
    "shared_list.extend(ten); del shared_list[100:]",
    "shared_list.reverse(); shared_list.sort()",
    "shared_list.clear(); shared_list.extend(range(100))",
    "shared_value.set(shared_value.get())",
    "shared_value.value += 1",
    "namespace.a",
    "namespace.a = 1",
    # Metrics
    "requests.inc()",
    "requests.reset()",
    "with requests.count_exceptions(): pass",
    "by_path.labels('/').inc()",
    "gauge.inc(); gauge.dec()",
    "gauge.set(1)",
    "gauge.set_to_current_time()",
    "with gauge.track_inprogress(): pass",
    *on("gauge histogram summary", "with $.time(): pass"),
    *on("histogram summary", "$.observe(0.1)"),
    "phase.state('busy')",
    "list(registry.collect())",
    "registry.get_sample_value('gauge')",
    # Values without a cluster
    "ring.node_for('a')",
    "ring.nodes_for('a', 2)",
    "ring.node_for_many(ten)",
    "ring.copy()",
    "ring.shares()",
    "len(ring); 3 in ring; list(ring)",
    "vector_clock.increment(1)",
    "vector_clock.merge(vector_clock)",
    "vector_clock.concurrent_with(vector_clock)",
    "vector_clock[1]; vector_clock.get(1); 1 in vector_clock; len(vector_clock)",
    "list(vector_clock); vector_clock.keys(); vector_clock.values(); vector_clock.items()",
    # Finished tasks
    *on("result exception done running cancel interrupt cancelled", "future.$()"),
    "future.add_done_callback(id)",
    *on("result exception done running cancel cancelled", "actor_future.$()"),
    *on("result exception done running cancel cancelled interrupt", "job.$()"),
    "actor_future.add_done_callback(id)",
    "job.add_done_callback(id)",
    "cluster.task(job.id)",
    "cluster.actor(name='abs')",
]

# Calls that wait for an answer from another process.
ROUND_TRIPS = [
    *on("sequential raft", *REGION, *REPLICAS, "$.apply('n', abs)"),
    *on("raft", *TRANSACTION),
    "raft.status()",
    "causal.put('a', 1); cluster.submit(abs, 1).result()",
    "cluster.submit(abs, 1).result()",
    "list(cluster.map(abs, range(100)))",
    "executor.submit(abs, 1).result()",
    "executor.submit(len, ndarray_1MB).result()",
    "executor.at(node=0).submit(abs, 1).result()",
    "list(executor.map(abs, range(100)))",
    "actor(1).result()",
    "detached.submit(abs, 1).result()",
    "list(detached.map(abs, range(10)))",
    "pool.apply(abs, (1,))",
    "pool.apply_async(abs, (1,)).get()",
    *on("map imap imap_unordered", "list(pool.$(abs, range(100)))"),
    "pool.map_async(abs, range(100)).get()",
    "pool.starmap(pow, [(2, 2)] * 100)",
    "pool.starmap_async(pow, [(2, 2)] * 100).get()",
]

ROWS = [
    *map(Row, CALLS),
    *(Row(statement, waits=True) for statement in ROUND_TRIPS),
    *(Row(f"store.put('new', {name})", f"pickle.dumps({name}, 5)") for name in VALUES),
    *(Row(f"store.get(key_of_{name})", f"pickle.loads(pickled_{name})") for name in VALUES),
]
# A process that has used a replicated region passes on what it has seen with every queue item, lock
# and task. These rows run last, so that the others do not include that work.
ROWS.sort(key=lambda row: bool(re.search("sequential|causal|eventual|raft|session", row.statement)))

ONCE = "A program calls it when it sets an object up or disposes of it."
RARE = "It serves operation or recovery, and its cost grows with the data or the cluster."
TESTING = "It serves tests and fault injection."
REMOTE = "It needs a server or other hosts. scale_out.py measures the common calls."
STORE = "Its cost is that of the database behind it."
REFUSED = "It only raises an error for this class."
INDIRECT = "The row of another method runs the same code."

# Public methods without a row. Names are separated by blanks, and may have shell wildcards.
REASONS = {
    "FrozenDict.elements": ONCE,
    "FrozenDict.most_common": ONCE,
    "FrozenDict.total": ONCE,
    "HashTable.clear HashTable.copy": ONCE,
    "HashTable.__iter__": REFUSED,
    "dsm.attach dsm.current dsm.memoize dsm.EtcdURL Manager.* Subscription.* Dashboard.*": ONCE,
    "Cluster.__enter__ Cluster.close Cluster.dashboard Cluster.executor Cluster.subscribe": ONCE,
    "Array.delete Array.notifier Array.shared_memory ArraySegment.open Notifier.*": ONCE,
    "AtomicArray.delete Barrier.delete Condition.delete Counter.delete Event.delete": ONCE,
    "Lock.delete Queue.delete Queue.shutdown Semaphore.delete Cache.messages": ONCE,
    "Channel.delete Channel.__iter__": ONCE,
    "ClusterExecutor.__enter__ ClusterExecutor.broadcast ClusterExecutor.shutdown": ONCE,
    "Cluster.stop_actor DetachedExecutor.__enter__ DetachedExecutor.shutdown": ONCE,
    "Cluster.forget_dead_holders Cluster.restart_actor dsm.batched": ONCE,
    "ActorFuture.interrupt DetachedExecutor.at": REFUSED,
    "Frozen*.__setitem__ Frozen*.__delitem__ Frozen*.*update Frozen*.pop* Frozen*.clear": REFUSED,
    "Frozen*.add Frozen*.append Frozen*.discard Frozen*.extend Frozen*.insert": REFUSED,
    "FrozenDict.move_to_end": REFUSED,
    "Frozen*.remove Frozen*.reverse Frozen*.setdefault Frozen*.sort": REFUSED,
    "ActorFuture.set_* DetachedFuture.set_*": INDIRECT,
    "Pool.__enter__ Pool.close Pool.join Pool.terminate Pool.Process": ONCE,
    "Pool.report Pool.stacks": "They diagnose a pool. tasks/pool_grid.py includes their upkeep.",
    "ProcessPoolExecutor.*": "It uses no cluster. tasks/pool_scripts.py measures its calls.",
    "prometheus.*register prometheus.*.describe prometheus.*.clear prometheus.*.remove*": ONCE,
    "prometheus.Gauge.set_function prometheus.Info.info": ONCE,
    "dsm.open_frozen dsm.save_frozen": ONCE,
    "dsm.clean dsm.restore dsm.verify SavedCheckpoint.*": RARE,
    "Cluster.check Cluster.checkpoint Cluster.recover_from Cluster.lost Cluster.accept_loss": RARE,
    "Cluster.add_node Cluster.remove_node Cluster.restart_nodes Cluster.set_weight": RARE,
    "Cluster.rebalance Cluster.segments HashRing.add_node HashRing.remove_node": RARE,
    "Array.accept Array.check Array.resize Array.restore Barrier.abort Barrier.reset": RARE,
    "ConsensusRegion.abort ConsensusRegion.readmit ConsensusRegion.transfer *.anti_entropy": RARE,
    "testing.* Faults.* Links.* ConsensusRegion.trace": TESTING,
    "Application.* EtcdRegion.* NearRegion.* EtcdLock.* HostsExecutor.*": REMOTE,
    "EtcdCounter.* EtcdQueue.* HostsPool.*": REMOTE,
    "SQLite.* Redis.*": STORE,
    "Cache.transact* ReplicatedRegion.transact*": REFUSED,
    "Cache.snapshot ReplicatedRegion.snapshot ConsensusRegion.snapshot": REFUSED,
    "Memoized.* TaskFuture.set_* TransactionRegion.__enter__": INDIRECT,
    "prometheus.*.collect prometheus.*.labels prometheus.Metric.add_sample": INDIRECT,
}
