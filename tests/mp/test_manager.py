"""A manager of `dsm_native.mp` owns its objects, and their calls are atomic under kills."""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import socket
import sys
import threading
from multiprocessing import managers

import numpy as np
import pytest
from campaigns import choose_seed, length
from children import child
from processes import TIMEOUT_S, eventually, run
from small_shm import run_in_small_memory

import dsm_native as dsm
from dsm_native import mp
from dsm_native._managers import tree
from dsm_native._managers.owned import packed_tree, shelves, spare, table

FORK = mp.get_context("fork")
LARGE = "x" * 2000  # is too large for a row or a leaf

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def manager():
    with FORK.Manager() as opened:
        spare.require_spare(opened._region)  # now, because some tests count the objects
        yield opened


def finish(target, *args):
    with child(target, *args) as process:
        process.join(TIMEOUT_S)
        return process.exitcode


# ---- shutdown ------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_sibling", [False, True])
def test_shutdown_ends_every_wait(has_sibling):
    def expect_end(wait):
        started.release()
        with pytest.raises(EOFError, match="shut down"):
            wait()

    with contextlib.ExitStack() as stack:
        if has_sibling:
            stack.enter_context(FORK.Manager())
        with FORK.Manager() as manager:
            full, lock, condition = manager.Queue(1), manager.Lock(), manager.Condition()
            empty, event, started = manager.Queue(), manager.Event(), FORK.Semaphore(0)
            full.put(lock.acquire())
            waits = [empty.get, full.join, lambda: full.put(1), lock.acquire, event.wait]
            waits += [manager.Semaphore(0).acquire, manager.Barrier(2).wait]
            waits += [
                lambda: condition.acquire() and condition.wait(),
                lambda: empty.get(True, 999),
            ]
            waits += [lambda: asyncio.run(event.wait_async())]
            children = [stack.enter_context(child(expect_end, wait)) for wait in waits]
            assert all(started.acquire(timeout=TIMEOUT_S) for _ in waits)
        for process in children:
            process.join(TIMEOUT_S)
            assert process.exitcode == 0


def test_shutdown_frees_only_its_own_objects(manager):
    kept, large = manager.dict(a=1), "x" * 100_000
    before = len(manager._region)
    with FORK.Manager() as other:
        queue, items = other.Queue(), other.dict(dict.fromkeys(range(100)))
        queue.put(large)
        calls = [queue.get_nowait, items.copy, lambda: items.get(1), items.__len__]
        calls += [other.list([large, *range(5000)]).pop, other.Value("i", 1).get, other.list]
        calls += [other.Event().is_set, other.Semaphore().release, other.set([1]).pop]
        assert finish(other.shutdown) == 0
        assert len(items) == 100
    other.shutdown()
    assert (len(manager._region), len(queue._items()), kept["a"]) == (before, 0, 1)
    for call in calls:
        with pytest.raises(dsm.ClosedError, match="shut down"):
            call()


@pytest.mark.parametrize(("ending", "output"), [("1 / 0", ""), ("pass", "works\n")])
def test_script_exits_although_a_child_waits(ending, output):
    ended = run(f"""
import time, dsm_native.mp as mp
from dsm_native._managers.owned import owner
owner.ABANDONED_WAIT_S = 0
def serve():
    started.set()
    while jobs._owner.check() == owner.RUNNING:
        time.sleep(0.01)
    jobs.put("works")
    print(jobs.get(), flush=True)
    jobs.get()
manager = mp.Manager()
jobs, started = manager.Queue(), manager.Event()
mp.get_context("fork").Process(target=serve).start()
started.wait()
{ending}
""")
    assert ended.stdout == output
    assert "ManagerClosedError" in ended.stderr


@pytest.mark.parametrize("is_thread", [False, True])
def test_child_waits_for_a_slow_producer_after_the_script_has_ended(is_thread):
    ended = run(f"""
import threading, dsm_native.mp as mp
from dsm_native._managers.owned import owner, stalemate
owner.ABANDONED_WAIT_S, owner.SLICE_S, stalemate.REPORT_VALID_S = 0, 0.01, 0.05
fork, report = mp.get_context("fork"), stalemate.report_wait
stalemate.report_wait = lambda region: reports.release() or report(region)
def produce():
    jobs.put(all(reports.acquire(timeout={TIMEOUT_S}) for _ in range(30)))
manager = fork.Manager()
jobs, reports = manager.Queue(), fork.Semaphore(0)
def consume():
    if {is_thread}:
        threading.Thread(target=produce).start()
    print(jobs.get())
fork.Process(target=consume).start()
if not {is_thread}:
    fork.Process(target=produce).start()
""")
    assert ended.stdout == "True\n", ended.stderr


# ---- meaning -------------------------------------------------------------------------------------


def test_objects_are_instances_of_the_standard_classes(manager):
    assert isinstance(manager, managers.SyncManager)
    assert isinstance(manager.list(), managers.ListProxy)
    assert isinstance(manager.Value("i", 0), managers.ValueProxy)
    assert isinstance(manager.Lock(), managers.AcquirerProxy)
    assert isinstance(manager.Queue(), managers.BaseProxy)


@pytest.mark.parametrize("name", ["Semaphore", "Lock", "Event", "Condition", "Queue"])
def test_primitives_are_instances_of_the_clusters_classes(manager, name):
    assert isinstance(getattr(manager, name)(), getattr(dsm, name))


def test_connection_outlives_its_sender_and_is_closed_with_the_manager():
    def send():
        reader, stored["writer"] = mp.Pipe(False)
        queue.put([reader, socket.socket(socket.AF_UNIX)])

    with FORK.Manager() as manager:
        stored, queue = manager.dict(), manager.Queue()
        assert finish(send) == 0
        reader, unbound = queue.get()
        with unbound:
            assert unbound.getsockname() == ""
        for number in range(2):
            with stored["writer"] as writer:
                writer.send(number)
            assert reader.recv() == number
    with reader, pytest.raises(EOFError):
        reader.recv()


@pytest.mark.parametrize(
    "other", [bytes(70_000), b"\x80" * 70_000, KeyError, slice(1)], ids=range(4)
)
@pytest.mark.parametrize("rows", [2, 900])
def test_nested_arrays_arrive_as_private_writable_copies(manager, rows, other):
    array, queue = np.arange(rows * 10).reshape(rows, 10).T, manager.Queue()
    array.flags.writeable = False
    value = [array, other]
    queue.put(value)
    for copy in queue.get(), manager.list([value])[0], manager.dict(a=value)["a"]:
        copy[0] += 1
        assert np.array_equal(copy[0], array + 1)
        assert copy[1] == other


def test_manager_reports_a_lack_of_descriptors():
    ended = run("""
import errno, resource, dsm_native.mp as mp, dsm_native.mp._manager
for limit in range(3, 100):
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, 100))
    try:
        mp.Manager().shutdown()
        break
    except OSError as error:
        assert error.errno == errno.EMFILE, error
print(3 < limit < 99)
""")
    assert ended.stdout == "True\n", ended.stderr


def test_permit_returns_only_if_its_holder_is_killed(manager):
    slots = manager.BoundedSemaphore(1)
    finish(lambda: slots.acquire() and os.kill(os.getpid(), signal.SIGKILL))
    assert finish(slots.acquire) == 0
    assert not slots.acquire(False)
    assert finish(slots.release) == 0
    with pytest.raises(ValueError, match="too many"):
        slots.release()


@pytest.mark.parametrize(("root_bytes", "growth"), [(50, 0), (150, 1), (400, 6)])
def test_random_calls_match_a_dict_and_a_set_and_leak_nothing(
    manager, monkeypatch, root_bytes, growth
):
    monkeypatch.setattr(table, "ROOT_BYTES", root_bytes)
    monkeypatch.setattr(table, "GROWTH", growth)
    manager._owner.store_bytes = 0
    draw, items, members = random.Random(choose_seed()), manager.dict(), manager.set()
    plain_items, plain_members, before = {}, set(), len(manager._region)
    universe = [*range(40), 1.0, 2**70, "", "é\ud800", b"\x80", None, (1, "a"), (1.0, "a"), ()]
    for step in range(length(2000, 100_000)):
        key, keys = draw.choice(universe), draw.sample(universe, draw.randrange(12))
        value = draw.choice([step, [step], f"{LARGE}{step}", -(2**70), 2**62, "\ud800", True, 0.5])
        value = f"{step:500}" if step % 7 == 0 else value
        manager._owner.store_bytes = draw.choice([0, 1 << 40])  # decides where that value is stored
        calls = [("__setitem__", key, value), ("setdefault", key, value), *[("pop", key, 0)] * 2]
        calls += [("update", dict.fromkeys(keys, value)), *[("popitem",)] * 2 * bool(plain_items)]
        name, *args = draw.choice(calls)
        assert getattr(items, name)(*args) == getattr(plain_items, name)(*args)
        assert (items.items(), len(items)) == ([*plain_items.items()], len(plain_items))
        assert repr(items.keys()) == repr([*plain_items])
        assert [*map(items.get, keys)] == [*map(plain_items.get, keys)]
        changes = ["__ior__", "__ixor__", "__isub__"] * 5 + ["__iand__"]
        reads = ["__and__", "__rsub__", "__ge__", "__gt__", "__eq__", "issubset", "intersection"]
        for name in draw.choice(changes), draw.choice(reads):
            assert getattr(members, name)({*keys}) == getattr(plain_members, name)({*keys})
    items.clear()
    members.clear()
    assert len(manager._region) == before


@pytest.mark.parametrize("extra", [[], [LARGE, [1], b"\x80", "é", -(2**70), 2**62]], ids=len)
def test_random_calls_match_a_list_and_leak_nothing(manager, monkeypatch, extra):
    monkeypatch.setattr(packed_tree, "LEAF_MAX", 6)
    monkeypatch.setattr(packed_tree, "REMOVAL_WINDOW", 2)
    monkeypatch.setattr(tree, "LEAF_MAX", 4)
    monkeypatch.setattr(tree, "CHILDREN_MAX", 4)
    draw, items, plain = random.Random(choose_seed()), manager.list(), []
    before = len(manager._region)
    for _ in range(length(1500, 100_000)):
        new = draw.choices([*range(50), *extra], k=draw.randrange(1, 40))
        at, stop = draw.choices(range(len(plain) or 1), k=2)
        part = slice(at, stop, draw.choice([1, 1, -1, 3]))
        calls = [("reverse",), ("extend", new), ("append", new[0]), ("insert", at, new[0])]
        calls += [("__setitem__", slice(at, stop), new), ("__delitem__", part)]
        calls += [("pop", at), ("__setitem__", at, new[0]), ("__getitem__", at)] * bool(plain)
        name, *args = draw.choice(calls)
        assert getattr(items, name)(*args) == getattr(plain, name)(*args)
        if draw.random() < 0.05 and len(plain) < 200:
            items *= at % 4
            plain *= at % 4
        if draw.random() < 0.02:
            items.sort(key=repr)
            plain.sort(key=repr)
        assert (items[:], items[part]) == (plain, plain[part])
    items.clear()
    assert len(manager._region) == before


@pytest.mark.parametrize("others", [[{1}], [{1, 77}], [{77}], [{2}], [{1, 77}, [1]]])
def test_intersection_finds_an_equal_member_of_another_type(manager, others):
    members = {1 + 0j, 77, 78}
    assert manager.set(members).intersection(*others) == members.intersection(*others)


def test_sort_writes_only_if_the_order_may_change(manager):
    items = manager.list([2, 1.0, 1])
    items.sort()
    root = manager._region.get_versioned(items._number)
    items.sort()
    assert manager._region.get_versioned(items._number) == root
    items.sort(key=repr)
    assert str(items) == "[1, 1.0, 2]"


def test_removed_and_overwritten_items_do_not_accumulate(manager):
    def count_bytes():
        return sum(len(value) for value in manager._region.values() if type(value) is bytes)

    before, items = count_bytes(), manager.dict(dict.fromkeys(range(10_000)))
    full = count_bytes() - before
    for key in range(100, 10_000):
        items[key % 100] = items.pop(key)
    assert count_bytes() - before < full / 20


# ---- atomicity -----------------------------------------------------------------------------------


def test_bulk_calls_are_atomic_for_readers_and_under_kills(manager):
    def write():
        for step in itertools.count(steps.value + 1):
            steps.value = step
            items.update(dict.fromkeys(range(300), step))
            if step % 3 == 0:
                items.clear()

    items, steps = manager.dict(), manager.Value("i", 0)
    before = len(manager._region)
    for _ in range(length(20, 1000)):
        with child(write):
            goal = steps.value + 4
            while steps.value < goal:
                assert len({*items.values()}) <= 1
                assert items.get(0, 0) <= items.get(299, goal << 30)
            eventually(lambda goal=goal: steps.value > goal + 4, "the writer runs alone")
        first, values = items.get(0), items.values()
        assert values == [first] * len(items) == ([first] * 300 if first else [])
    items.clear()
    assert len(manager._region) == before


def interrupt_at_line(count, action):
    """Call `action` before this thread runs its line number `count` in table.py and shelves.py."""
    lines = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == count:
            action()
        return trace if frame.f_code.co_filename in (table.__file__, shelves.__file__) else None

    sys.settrace(trace)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("clears", [False, True])
def test_kill_at_any_line_leaves_the_old_or_the_new_dict_and_leaks_nothing(manager, clears):
    def change(count):
        interrupt_at_line(count, lambda: os.kill(os.getpid(), signal.SIGKILL))
        items.clear() if clears else items.update(new)

    old = dict.fromkeys(range(200), 0) | dict.fromkeys(range(-3, 20), LARGE) | {0: LARGE * 5}
    new = dict.fromkeys(range(300), 1) | dict.fromkeys(range(20), LARGE * 2) | {1: LARGE * 5}
    manager._owner.store_bytes = 1 << 40  # the update creates one shelf and compacts another
    items, outcomes = manager.dict(), []
    before = len(manager._region)
    for count in itertools.count(step=length(2, 1)):
        items.update(old)
        if (status := finish(change, count)) == 0:
            break
        outcomes.append([old, {} if clears else old | new].index(items.copy()))
        items.clear()
        assert (status, len(manager._region)) == (-signal.SIGKILL, before)
    assert [outcome for outcome, _ in itertools.groupby(outcomes)] == [0, 1]


def test_nested_change_at_any_line_loses_and_leaks_nothing(manager):
    outer, inner = ({f"{name}{n}": n % 10 or LARGE for n in range(200)} for name in "ab")
    items, tracer = manager.dict(), sys.gettrace()
    before, interrupted = len(manager._region), []
    for count in itertools.count():
        items.update(dict.fromkeys(outer) | dict.fromkeys([*outer][:20] + [*inner][:5], LARGE))
        interrupt_at_line(count, lambda: interrupted.append(items.update(inner)))
        items.update(outer)
        sys.settrace(tracer)
        if len(interrupted) == count:
            break
        assert items.copy() == outer | inner
        items.clear()
        assert len(manager._region) == before
    assert interrupted


def test_bulk_change_completes_beside_busy_writers_and_loses_none_of_their_writes(manager):
    def write(name):
        for step in itertools.count():
            assert items.pop(name, -1) == step - 1
            items[name] = step
            if "done" in items:
                return

    items = manager.dict()
    with child(write, "a") as first, child(write, "b") as second:
        eventually(lambda: len(items) == 2, "both writers run")
        for step in range(10):
            items.update(dict.fromkeys(range(20_000), step))
        items["done"] = True
        for writer in first, second:
            writer.join(TIMEOUT_S)
            assert writer.exitcode == 0
    assert (len(items), items[0]) == (20_003, 9)


def test_small_change_needs_no_lock(manager):
    items = manager.dict(dict.fromkeys(range(1000)))
    with manager._owner.find_lock(items._number):
        assert finish(lambda: items.update({1: 1, "new": items.pop(2)})) == 0
    assert (items[1], 2 in items, "new" in items) == (1, False, True)


def test_stopped_writer_blocks_no_reader(manager):
    def write():
        for step in itertools.count():
            steps.value = step
            items.update(dict.fromkeys(range(100), step))
            items.update(dict.fromkeys(range(200), -step))
            items.clear()

    items, steps = manager.dict(), manager.Value("i", 0)
    with child(write) as writer:
        for _ in range(length(30, 1000)):
            goal = steps.value + 1
            eventually(lambda goal=goal: steps.value > goal, "the writer runs")
            os.kill(writer.pid, signal.SIGSTOP)
            os.waitpid(writer.pid, os.WUNTRACED)
            assert len(items) in (0, 100, 200)
            assert items.copy() == dict.fromkeys(range(len(items)), items.get(0))
            assert (120 in items) == (len(items) == 200)
            os.kill(writer.pid, signal.SIGCONT)


def test_reader_blocks_no_writer_and_sees_one_instant(manager):
    def read(now):
        if not items[0]:
            assert finish(items.update, dict.fromkeys(range(200), 1)) == 0
        return now.list_entries()

    items = manager.dict(dict.fromkeys(range(200), 0))
    assert items._table.read(read) == [1] * 200


def test_blocked_writer_logs_a_warning(manager, monkeypatch, caplog):
    monkeypatch.setattr(table, "WARNING_SLICES", 0)
    items = manager.dict()
    writer = threading.Thread(target=items.setdefault, args=["a", LARGE])
    with manager._owner.find_lock(items._number):
        writer.start()
        eventually(lambda: "resume or kill it" in caplog.text, "the writer warns")
    writer.join()
    assert "a" in items


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [250, 1000, 5000])
def test_update_that_does_not_fit_changes_nothing(size):
    source = f"""
import dsm_native as dsm, dsm_native.mp as mp
with mp.Manager() as manager:
    items = manager.dict({{0: "old"}})
    try:
        items.update(dict.fromkeys(range(1000), "x" * 100_000))
    except dsm.StoreFullError:
        print(items)
    try:
        while True:
            items[len(items)] = "x" * {size}
    except dsm.StoreFullError:
        for key in range(500):
            del items[key]
        items.clear()
    items[1] = "new"
    print(items)
"""
    assert run_in_small_memory(source) == "{0: 'old'}\n{1: 'new'}\n"


def test_dict_that_takes_half_of_the_store_can_be_overwritten():
    source = """
import dsm_native.mp as mp
with mp.Manager() as manager:
    items = manager.dict()
    for letter in "ab":
        for start in range(0, 36_000, 500):
            items.update(dict.fromkeys(range(start, start + 500), letter * 900))
    print(items.values().count("b" * 900))
"""
    assert run_in_small_memory(source) == "36000\n"


@pytest.mark.parametrize("size", [10, 500])
def test_keys_can_be_removed_from_a_store_that_another_object_has_filled(size):
    source = f"""
import contextlib, dsm_native as dsm, dsm_native.mp as mp
with mp.Manager() as manager:
    items, filler = manager.dict(dict.fromkeys(range(10_000), "x" * {size})), manager.list()
    with contextlib.suppress(dsm.StoreFullError):
        while True:
            filler.append("y" * 3000)
    for key in range(4000):
        del items[key]
    print(len(items))
"""
    assert run_in_small_memory(source) == "6000\n"


def test_signal_handler_can_change_the_dict_that_its_thread_is_changing():
    ended = run("""
import signal, dsm_native.mp as mp
items, handled, step = mp.Manager().dict(), [], 0
def handle(*_):
    handled.append(len(handled))
    items[handled[-1]] = items.get("x")
    signal.setitimer(signal.ITIMER_REAL, 0.0003 if len(handled) < 500 else 0)
signal.signal(signal.SIGALRM, handle)
handle()
while len(handled) < 500:
    items.update(x=1, y=2)
    del items["x"], items["y"]
print(items.keys() == handled, len(items))
""")
    assert (ended.stdout, ended.stderr) == ("True 500\n", "")


def test_registered_type_is_refused_with_a_remedy():
    class Registering(managers.SyncManager):
        pass

    Registering.register("Stack", list)
    with mp.Manager() as manager, pytest.raises(dsm.UsageError, match=r"'Stack'.*register.*actor"):
        Registering.Stack(
            manager
        )  # registering it with the standard class would affect other tests
