"""Managed objects compared with plain lists and dicts, also while writers are killed."""

from __future__ import annotations

import copy
import dataclasses
import multiprocessing
import os
import queue
import random
import signal
import time
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from campaigns import choose_seed
from children import Child
from cluster_pools import cluster_pool
from passing_commit import ABSENT, PassingRegion, await_commit

import dsm_native as dsm
from dsm_native._cluster.pools import results
from dsm_native._managers import dicts, lists, tree
from dsm_native._managers.proxy import REGION

CLEAN = multiprocessing.get_context("forkserver")


def outcome(call, *arguments):
    """Return the call's result or its exception."""
    try:
        return call(*arguments)
    except (IndexError, ValueError, KeyError) as error:
        return type(error).__mro__[-4]


LARGE = "x" * (lists.SMALL + 1)
LIST_CALLS = [
    lambda some, a, b: some.append((a, b)),
    lambda some, a, b: some.extend([a, LARGE, b, (1 << 62) + a, 1 << 70]),
    lambda some, a, b: some.insert(a, b),
    lambda some, a, b: some.pop(a),
    lambda some, a, b: some.pop(),
    lambda some, a, b: some.remove(b),
    lambda some, a, b: some.__setitem__(a, [b]),
    lambda some, a, b: some.__setitem__(slice(a, b), [a, LARGE]),
    lambda some, a, b: some.__delitem__(slice(a, b)),
    lambda some, a, b: some.__delitem__(slice(None, None, 3)),
    lambda some, a, b: some.__delitem__(a),
    lambda some, a, b: some.reverse(),
    lambda some, a, b: some.sort(key=repr),
    lambda some, a, b: some[a],
    lambda some, a, b: some[a:b],
    lambda some, a, b: some.index(b),
    lambda some, a, b: some.index(b, a),
    lambda some, a, b: b in some,
    lambda some, a, b: some[b :: a or 5],
    lambda some, a, b: some.extend(range(b * 3)),
    lambda some, a, b: some.__setitem__(slice(a * 4, b * 4), range(b)),
    lambda some, a, b: some.__setitem__(slice(b, a, -2), [LARGE, a]),
    lambda some, a, b: some.__delitem__(slice(b, a, -2)),
    lambda some, a, b: (some.__imul__(2), None)[1] if len(some) < 20 else some.clear(),
]


def test_a_list_is_a_list(manager, monkeypatch):
    monkeypatch.setattr(tree, "LEAF_MAX", 4)  # so that the tree has several levels
    monkeypatch.setattr(tree, "CHILDREN_MAX", 4)
    seed = choose_seed()
    chance = random.Random(seed)
    before = len(manager._region)
    ours, plain = manager.list([1, 2, LARGE]), [1, 2, LARGE]
    for _ in range(3000):
        call, a, b = chance.choice(LIST_CALLS), chance.randint(-6, 6), chance.randint(-6, 12)
        told = [outcome(call, some, a, b) for some in (ours, plain)]
        assert told[0] == told[1], seed
        assert (ours[:], len(ours)) == (plain, len(plain)), seed
    ours.clear()
    assert len(manager._region) == before + 1, seed  # only the root is left


class CountingRegion(PassingRegion):
    """Counts the objects that are read."""

    reads = 0

    def get(self, key, default=None):
        self.reads += 1
        return super().get(key, default)


def reopened(proxy, kind):
    handle = proxy._region._handle
    region = kind(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))
    return type(proxy)._at(region, proxy._number)


def test_operations_on_a_long_list_read_few_objects(manager):
    items = manager.list(range(200_000))
    for call in (
        lambda some: some[:10],
        lambda some: some[::50_000],
        lambda some: some.pop(0),
        lambda some: some.insert(100_000, 1),
        lambda some: some.remove(5),
        lambda some: 7 in some,
        lambda some: some.__setitem__(slice(5000, 5003), [1]),
        lambda some: some.__delitem__(slice(-5, None)),
    ):
        counted = reopened(items, CountingRegion)
        call(counted)
        assert 0 < counted._region.reads < 20
    items.clear()


def append_forever(some, begun):
    for number in range(1 << 30):
        some.append(number)
        if number == 1000:
            begun.set()


def test_long_operations_finish_beside_a_process_that_keeps_appending(manager):
    some, begun = manager.list(), manager.Event()
    writer = CLEAN.Process(target=append_forever, args=(some, begun))
    writer.start()
    try:
        assert begun.wait(30)
        items = some[:]
        assert items == list(range(len(items)))
        some.sort(key=lambda number: -number)
        assert some[0] > some[1]
    finally:
        writer.kill()
        writer.join()
    assert sorted(some) == list(range(len(some)))
    some.clear()


def test_a_list_that_a_killed_process_had_reserved_accepts_changes(manager):
    some = manager.list([3, 1, 2])

    def die_when_reserved(number):
        if some._region[some._number][4]:
            os.kill(os.getpid(), signal.SIGKILL)
        some[0] = 3  # the sort has to start again
        return number

    with Child(lambda send: some.sort(key=die_when_reserved)) as child:
        assert child.wait() == signal.SIGKILL
    some.append(4)
    assert (some[:], some._region[some._number][4]) == ([3, 1, 2, 4], False)


def test_a_dict_lists_its_keys_while_a_commit_changes_its_chunks(manager, monkeypatch):
    monkeypatch.setattr(dicts, "await_commit", await_commit)
    monkeypatch.setattr(dicts, "CHUNK_MAX", 1)
    plain = manager.dict(a=1, b=2, c=3)
    some, number = reopened(plain, PassingRegion), plain._number
    some._region.old = {(number, 3): ABSENT}  # linked, but not visible yet
    assert some.keys() == ["a", "b", "c"]
    some._region.old = {(number, 1): plain._region[number, 1]}  # deleted, but still linked
    del plain["b"]
    assert some.keys() == ["a", "c"]


def test_key_deleted_during_an_assignment_is_inserted_again(manager, monkeypatch):
    some, version_of = manager.dict(a=1, b=2), dicts.version_of

    def delete_after_reading(region, place):
        version = version_of(region, place)
        del some["a"]
        return version

    monkeypatch.setattr(dicts, "version_of", delete_after_reading)
    some["a"] = 3
    assert (some.items(), len(some)) == ([("b", 2), ("a", 3)], 2)


def test_assigning_every_item_of_a_deep_list_leaks_no_node(manager, monkeypatch):
    monkeypatch.setattr(tree, "LEAF_MAX", 4)
    monkeypatch.setattr(tree, "CHILDREN_MAX", 4)
    some = manager.list(range(150))
    objects = len(manager._region)
    for index in range(150):
        some[index] = LARGE
        some[index - 150] = -index
    assert (some[:], len(manager._region)) == ([-index for index in range(150)], objects)


KEYS = [0, 1, "a", b"a", (1, "a"), None, 2.5, frozenset({1})]
DICT_CALLS = [
    lambda some, key, value: some.__setitem__(key, value),
    lambda some, key, value: some.__setitem__(key, value),
    lambda some, key, value: some.pop(key, value),
    lambda some, key, value: some.__delitem__(key),
    lambda some, key, value: some[key],
    lambda some, key, value: some.get(key, value),
    lambda some, key, value: some.setdefault(key, value),
    lambda some, key, value: some.popitem(),
    lambda some, key, value: some.update({key: value, "b": LARGE}, c=1),
    lambda some, key, value: key in some,
]


def test_a_dict_has_the_operators_of_a_plain_one(manager):
    shared = before = manager.dict(a=1, b=2)
    assert shared | {"a": 3} == {"a": 3, "b": 2}
    assert {"a": 3, "c": 4} | shared == {"a": 1, "c": 4, "b": 2}
    assert shared | manager.dict(c=4) == {"a": 1, "b": 2, "c": 4}
    shared |= {"c": 5}
    assert shared is before
    assert list(reversed(shared)) == ["c", "b", "a"]
    assert shared.fromkeys("x", 0) == {"x": 0}


def test_a_condition_reports_whether_its_lock_is_held(manager):
    condition = manager.Condition()
    with condition:
        assert condition.locked()
    assert not condition.locked()


def test_a_dict_is_a_dict_in_its_order(manager, monkeypatch):
    monkeypatch.setattr(dicts, "CHUNK_MAX", 2)
    seed = choose_seed()
    chance = random.Random(seed)
    before = len(manager._region)
    ours, plain = manager.dict({0: 1}, a=2), {0: 1, "a": 2}
    for _ in range(300):
        call, key, value = chance.choice(DICT_CALLS), chance.choice(KEYS), chance.randint(0, 9)
        told = [outcome(call, some, key, value) for some in (ours, plain)]
        assert told[0] == told[1], seed
        assert list(ours.items()) == list(plain.items()), seed
        assert len(ours) == len(plain), seed
    ours.clear()
    assert len(manager._region) == before + 2  # the root and chunk 0


def fill(some, pairs, begun, me):
    some.append((me, 0))
    begun.set()
    for count in range(1, 1 << 30):
        some.append((me, count))
        pairs[me, count] = count


def test_kill_during_a_change_leaves_the_object_intact(manager):
    some, pairs = manager.list(), manager.dict()
    for me in range(3):
        begun = manager.Event()
        writers = [
            CLEAN.Process(target=fill, args=(some, pairs, begun, (me, twin))) for twin in range(2)
        ]
        for writer in writers:
            writer.start()
        assert begun.wait(30)
        for writer in writers:
            writer.kill()
            writer.join()
            assert writer.exitcode == -signal.SIGKILL
    for number in range(3):
        for twin in range(2):
            me = number, twin
            counts = [count for writer, count in some if writer == me]
            assert counts == list(range(len(counts)))  # in order, each once
            kept = [count for writer, count in pairs if writer == me]
            # The dict comes after the list, and may lack the one that was under way.
            assert kept == counts[1 : len(kept) + 1]
            assert len(counts) - len(kept) in (0, 1, 2)
    assert len(pairs) == len(pairs.keys()) == len(pairs.copy())


def test_objects_within_objects_are_the_same_everywhere(manager, shared):
    inner, outer = manager.list([1]), manager.dict()
    outer["inner"], outer["space"] = inner, manager.Namespace(x=1)
    shared.submit(lambda given: given["inner"].append(2), outer).result()
    outer["space"].x += 1
    assert (inner[:], outer["space"].x) == ([1, 2], 2)
    numbers = manager.Array("i", [1, 2, 3])
    numbers[1:3] = [5, 6]
    assert (list(numbers), numbers[-1]) == ([1, 5, 6], 6)
    with pytest.raises(TypeError):
        numbers[0] = "text"
    with pytest.raises(ValueError, match="keeps its length"):
        numbers[:] = [1]


def test_results_outlive_the_pool():
    """The calls finish before the pool does, whether or not their results are read."""
    with cluster_pool(2) as pool:
        large = pool.apply_async(bytes, (1 << 20,))
        each = pool.imap(bytes, [1 << 18] * 3)
        failed = pool.apply_async(divmod, (1, 0))
        pool.close()
        pool.join()
    assert (len(large.get()), [len(part) for part in each]) == (1 << 20, [1 << 18] * 3)
    with pytest.raises(ZeroDivisionError):
        failed.get()
    with pytest.raises(ValueError, match="not running"):
        pool.apply(abs, (1,))


def test_calls_outlive_an_unreferenced_pool(shared):
    """This holds for calls with and without a waiting caller."""
    assert dsm.Pool(cluster=shared).map_async(bytes, [1 << 18] * 2).get() == [bytes(1 << 18)] * 2
    dsm.Pool(cluster=shared).apply_async(shared.queue("forsaken").put, ("done",))
    assert shared.queue("forsaken").get(timeout=60) == "done"


def test_timeout_from_a_signal_handler_reaches_the_caller(shared):
    """The pool does not mistake an exception from a signal handler for its own."""

    def late(*_):
        raise TimeoutError("late")

    def signals(pid):
        os.kill(pid, signal.SIGALRM)
        signal.pause()

    def first_of(imap):  # an exception inside Thread.start can become a KeyError
        items = queue.SimpleQueue()
        results = imap(signals, (items.get() for _ in range(1)))
        items.put(os.getpid())
        return results.next(timeout=60)

    before = signal.signal(signal.SIGALRM, late)
    try:
        for wait in (
            lambda pool: pool.map(signals, [os.getpid()]),
            lambda pool: pool.map_async(signals, [os.getpid()]).get(timeout=60),
            lambda pool: first_of(pool.imap),
            lambda pool: first_of(pool.imap_unordered),
            lambda pool: (pool.map_async(signals, [os.getpid()]), pool.close(), pool.join()),
        ):
            with dsm.Pool(cluster=shared) as pool, pytest.raises(TimeoutError, match="late"):
                wait(pool)
    finally:
        signal.signal(signal.SIGALRM, before)
    with dsm.Pool(cluster=shared) as pool, pytest.raises(multiprocessing.TimeoutError):
        pool.apply_async(signal.pause).get(timeout=0.01)


def test_arguments_are_taken_as_results_are(manager):
    def numbers():
        yield from range(1 << 40)

    pool = manager.Pool()
    each = pool.imap(abs, numbers())
    assert [next(each) for _ in range(3)] == [0, 1, 2]
    pool.terminate()


@pytest.mark.parametrize("method", ["imap", "imap_unordered"])
def test_arguments_may_wait_for_results(manager, method):
    frontier, seen = queue.SimpleQueue(), []
    frontier.put(3)
    with manager.Pool() as pool:
        for number in getattr(pool, method)(abs, iter(frontier.get, 0)):
            seen.append(number)
            frontier.put(number - 1)
    assert seen == [3, 2, 1]


def test_join_waits_for_all_items_of_an_unreferenced_iterator(manager, monkeypatch):
    monkeypatch.setattr(results, "AHEAD", 2)
    pool, done = manager.Pool(), manager.list()
    pool.imap(done.append, range(9))
    pool.close()
    pool.join()
    assert sorted(done) == [*range(9)]


def test_keywords_may_have_any_name(manager):
    assert manager.Pool().apply(dict, (), {"func": 1, "self": 2}) == {"func": 1, "self": 2}


@dataclasses.dataclass(frozen=True)
class Edge:
    start: str
    end: str


def test_equal_keys_match_even_if_their_pickles_differ(manager):
    word = "town"
    some = manager.dict({frozenset([0, 8]): 1, (1, Edge(word, word)): 2})
    assert some.pop(frozenset([8, 0])) == 1
    assert some.pop((1, Edge(word, word.upper().lower()))) == 2


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (Path("data/a.txt"), Path("data") / "a.txt"),
        (Decimal("1.1"), Decimal("1.10")),
        (Decimal("1.1"), Fraction(11, 10)),
        (Decimal("1.5"), 1.5),
        (2, Fraction(2)),
        ((Decimal(10) ** 30, "a"), (10**30, "a")),
    ],
    ids=str,
)
def test_equal_numbers_and_paths_are_one_key(manager, first, second):
    some = manager.dict({first: 1})
    some[second] = 2
    assert (len(some), repr(some.items())) == (1, repr([(first, 2)]))
    del some[second]
    assert (len(some), some.keys()) == (0, [])


def test_numpy_scalars_and_nan_are_keys_beside_tuples(manager):
    keys = [np.int64(1), (1,), (1, 2), float("nan")]
    some = manager.dict(dict.fromkeys(keys))
    for left in (3, 2, 1, 0):
        del some[keys.pop()]
        assert repr(some.keys()) == repr(keys)
        assert len(some) == left


class Column:
    """Has no `__eq__`, and a copy can have another pickle."""

    def __init__(self, name, order, has_cycle=False):
        self.name, self.order, self.table = name, order, [self] if has_cycle else []


@pytest.mark.parametrize("has_cycle", [False, True])
def test_keys_that_are_compared_by_pickle_can_be_listed_and_removed(manager, has_cycle):
    """The order "name" is the same string object as an attribute's name, but its copy is not."""
    orders = ["name", "size", "age"]
    some = manager.dict()
    for order in orders:
        some[Column("x", order, has_cycle)] = order
    assert [(key.order, value) for key, value in some.items()] == [(one, one) for one in orders]
    if not has_cycle:
        assert [some[key] for key in some] == orders
    del some[Column("x", "size", has_cycle)]
    assert some.values() == ["name", "age"]
    assert [some.popitem()[1], some.popitem()[1], len(some)] == ["age", "name", 0]
    some[Column("x", "name", has_cycle)] = some[Decimal("1e999999999")] = 1
    some.clear()
    assert len(some) == 0


def test_a_deep_copy_is_not_shared(manager):
    some, space = manager.dict(a=manager.list([1])), manager.Namespace(x=1)
    copies = copy.deepcopy([some, space])
    some["a"].append(2)
    space.x = 2
    assert (copies[0], copies[1].x) == ({"a": [1]}, 1)


def test_an_interrupt_after_the_commit_leaves_the_list_whole(manager, monkeypatch):
    some = manager.list()

    def interrupted(change, run=some._tree.run):
        run(change)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(some._tree, "run", interrupted)
        with pytest.raises(KeyboardInterrupt):
            some.extend([LARGE])
    assert some[:] == [LARGE]


@pytest.mark.parametrize("error", [dsm.LockTimeoutError, dsm.StoreFullError])
def test_a_failed_cleanup_does_not_undo_or_hide_a_committed_change(manager, error):
    class BlockedRegion(type(manager.list()._region)):
        def delete(self, key, **options):
            raise error("a stopped process holds the stripe, or the store is full")

    some = manager.list([LARGE, *range(100)])
    blocked = reopened(some, BlockedRegion)
    blocked[1] = LARGE
    assert blocked.pop(0) == LARGE
    assert some[:] == [LARGE, *range(1, 100)]


@pytest.mark.parametrize("arguments", [{}, {"processes": 2}, {"cluster": None}])
def test_pool_without_a_cluster_names_both_replacements(arguments):
    with pytest.raises(dsm.UsageError, match=r"mp\.Pool.*cluster=dsm\.Cluster\(\)"):
        dsm.Pool(**arguments)


def test_pool_runs_at_most_its_processes_at_once(shared, label):
    def is_alone(_):
        if is_free := lock.acquire(blocking=False):
            time.sleep(0.01)
            lock.release()
        return is_free

    lock = shared.lock(label)
    with dsm.Pool(1, cluster=shared) as pool:
        calls = [pool.apply_async(is_alone, [0]) for _ in range(6)]
        assert all(pool.map(is_alone, range(6), 1))
        assert all(pool.imap(is_alone, range(6)))
        assert all(call.get() for call in calls)


@pytest.mark.parametrize("arguments", [{}, {"cluster": None}])
def test_manager_without_a_cluster_names_that_of_mp(arguments):
    with pytest.raises(dsm.UsageError, match=r"without a cluster: use dsm_native\.mp\.Manager"):
        dsm.Manager(**arguments)
