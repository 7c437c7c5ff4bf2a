"""An object of `mp.Manager` is freed when no process can reach it, and never earlier."""

import copy
import gc
import itertools
import os
import pickle
import signal
import sys
import threading
from multiprocessing import util
from pathlib import Path

import pytest
from processes import TIMEOUT_S, eventually, run

from dsm_native import mp
from dsm_native._managers.owned import children, holders, holds, spare
from dsm_native._native.primitives.sync import named_objects

FORK = mp.get_context("fork")
LARGE = "x" * 20_000
STASH = []
CREATORS = {
    "list": lambda manager: manager.list([LARGE, *range(1000)]),
    "dict": lambda manager: manager.dict(dict.fromkeys(range(200), LARGE[:2000])),
    "set": lambda manager: manager.set(range(1000)),
    "namespace": lambda manager: manager.Namespace(text=LARGE),
    "value": lambda manager: manager.Value("i", LARGE),
    "array": lambda manager: manager.Array("i", range(1000)),
    "semaphore": lambda manager: manager.BoundedSemaphore(2),
    "queue": lambda manager: (queue := manager.Queue(), queue.put(LARGE)),
    "event": lambda manager: (event := manager.Event(), event.set()),
    "barrier": lambda manager: (barrier := manager.Barrier(2), barrier.abort()),
}

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def manager():
    gc.collect()  # the objects of earlier tests
    with FORK.Manager() as opened:
        spare.require_spare(opened._region)
        opened._owner.holders.sweep()
        yield opened


def is_stored(manager, number):
    manager._owner.holders.sweep()
    return number in manager._region


def await_freeing(manager, number):
    eventually(lambda: holds.collect() or number not in manager._region, "the object is freed")


def read_records(manager):
    """Return the holders of the objects, without the records of forked children."""
    return {key: record[1] for key, record in manager._owner.holders._region.items() if key[0]}


def await_reports():
    eventually(
        lambda: holds.collect() or not any(c.pipe for c in holds._forked.values()), "reports"
    )


def count_contents(manager):
    return len(manager._region), len(read_records(manager))


def list_primitives(manager):
    """Return their names, without those of the locks of dicts."""
    named = named_objects(manager._region._handle).values()
    return {name for _, name, _ in named if "." not in name}


def append_when_told(items, start):
    assert start.wait(TIMEOUT_S)
    items.append(items[0] + 1)
    assert items[:] == [1, 2]


def stash(items):
    STASH.append(items)


def read_stash():
    return STASH[-1][:]


def take_from_stash():
    return STASH.pop()


def die_once(items):
    items.append(len(items))
    if len(items) == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return items


# ---- one process ---------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", CREATORS)
@pytest.mark.parametrize("has_own_manager", [False, True])
def test_dropped_object_is_freed_at_once(manager, kind, has_own_manager):
    def create():
        if not has_own_manager:
            return CREATORS[kind](manager)
        other = FORK.Manager()
        other._cluster.close()  # a dropped manager would leave it open for later tests
        return CREATORS[kind](other)

    create()
    before, names = count_contents(manager), list_primitives(manager)
    created = create()
    assert count_contents(manager) > before
    del created
    assert count_contents(manager) == before
    assert list_primitives(manager) <= names


@pytest.mark.parametrize(
    "derive",
    [
        lambda items: items.pop,
        lambda items: iter(items).__next__,
        lambda items: reversed(items).__next__,
        lambda items: copy.copy(items).pop,
    ],
)
def test_method_iterator_or_copy_keeps_the_object(manager, derive):
    items = manager.list([LARGE])
    number, read = items._number, derive(items)
    del items
    assert read() == LARGE
    del read
    assert not is_stored(manager, number)


def test_iterator_keeps_an_array(manager):
    assert [*iter(manager.Array("i", [1, 2]))] == [1, 2]


def test_finalizer_in_a_cycle_can_use_and_retain_a_proxy(manager):
    class Buffer:
        def __del__(self):
            self.items.append(2)
            retained.append(self.items)

    retained, buffer = [], Buffer()
    buffer.items, buffer.cycle = manager.list([1]), buffer
    del buffer
    gc.collect()
    assert retained[0][:] == [1, 2]
    number = retained.pop()._number
    assert not is_stored(manager, number)


def test_proxy_can_die_at_any_line_of_another_call(manager):
    def trace(frame, event, _):
        if event == "line" and next(lines) == count:
            victims.clear()
        return trace if "_managers" in Path(frame.f_code.co_filename).parts else None

    items, tracer = manager.dict(), sys.gettrace()
    before = count_contents(manager)
    for count in itertools.count(step=3):  # noqa: B007 - `trace` reads it
        victims, lines = [manager.dict(a=LARGE), manager.Queue()], itertools.count()
        sys.settrace(trace)
        items.update(a=LARGE, b=manager.list([LARGE])[0])
        sys.settrace(tracer)
        if victims:
            break
        assert (items.pop("a"), items.pop("b")) == (LARGE, LARGE)
        items.clear()
        assert count_contents(manager) == before
    assert count > 100


def test_other_pickles_keep_the_object_until_the_shutdown(manager):
    before = count_contents(manager)
    with FORK.Manager() as other:
        reader, writer = mp.Pipe(False)
        with reader, writer:
            writer.send(other.list([1]))
            pickled, outer = pickle.dumps(other.list([2])), other.dict(inner=other.list([3]))
            other._owner.holders.sweep()
            assert reader.recv()[:] == [1]
        for _ in range(2):
            assert (pickle.loads(pickled)[:], outer["inner"][:]) == ([2], [3])
    assert count_contents(manager) == before


def test_proxy_is_the_same_key_before_and_after_it_was_passed(manager):
    items, table = manager.list(), manager.dict()
    with FORK.Pool(1) as pool:
        returned = pool.apply(die_once, [manager.list([0])])
        pool.apply(table.update, [[(items, 1), (returned, 2)]])
    assert (table[items], table[returned]) == (1, 2)


def test_dropped_manager_ends_with_its_last_proxy_and_frees_nested_objects(manager):
    before, hooks = count_contents(manager), len(util._finalizer_registry)
    for _ in range(40):
        other = FORK.Manager()
        other._cluster.close()
        outer = other.dict(inner=other.list([LARGE]))
        del other
        inner = outer["inner"]
        del outer
        assert inner[:] == [LARGE]
        del inner
        assert count_contents(manager) == before
    assert len(util._finalizer_registry) < hooks + 20


# ---- children ------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_argument_lasts_as_long_as_its_process(manager, method):
    items, start = manager.list([1]), manager.Event()
    process = mp.get_context(method).Process(target=append_when_told, args=(items, start))
    process.start()
    number = items._number
    del items
    assert is_stored(manager, number)
    start.set()
    process.join(TIMEOUT_S)
    assert process.exitcode == 0
    await_freeing(manager, number)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_child_that_is_killed_before_it_runs_leaves_nothing(manager, monkeypatch, method):
    monkeypatch.setattr(children.ForkedChild, "report", lambda _: signal.pause())
    items = manager.list()
    process = mp.get_context(method).Process(target=len, args=[items])
    process.start()
    process.kill()
    process.join()
    number = items._number
    del items
    assert number not in manager._region


def test_forked_child_can_drop_an_inherited_proxy(manager):
    def drop():
        STASH.clear()
        dropped.set()
        signal.pause()

    dropped = manager.Event()
    stash(manager.list())
    process = FORK.Process(target=drop)
    process.start()
    assert dropped.wait(TIMEOUT_S)
    number = STASH.pop()._number
    is_freed = number not in manager._region
    process.kill()
    process.join()
    assert is_freed


def test_grandchild_keeps_an_object_after_its_parent_has_exited(manager):
    def fork_again():
        if os.fork() == 0:
            try:
                start.wait(TIMEOUT_S)
                results.put(STASH.pop()[:])
            finally:
                os._exit(0)
        await_reports()
        os._exit(0)

    start, results = manager.Event(), manager.Queue()
    stash(manager.list([1]))
    process = FORK.Process(target=fork_again)
    process.start()
    number = STASH.pop()._number
    process.join()
    holds.collect()
    assert is_stored(manager, number)
    start.set()
    assert results.get(timeout=TIMEOUT_S) == [1]
    await_freeing(manager, number)


def test_child_with_children_and_objects_of_its_own_leaves_nothing(manager):
    def work():
        stash(manager.list([LARGE]))
        with FORK.Pool(2) as pool:
            pool.apply(int)

    before, items = count_contents(manager), manager.list()
    process = FORK.Process(target=work)
    process.start()
    process.join(TIMEOUT_S)
    del items
    eventually(lambda: holds.collect() or count_contents(manager) == before, "all is freed")


def test_object_that_is_created_during_a_fork_is_held_for_the_child():
    ended = run("""
import os
os.register_at_fork(before=lambda: held.append(manager.list([1])))  # runs after ours
import dsm_native.mp as mp
manager, held, (reader, writer) = mp.Manager(), [], os.pipe()
if os.fork() == 0:
    os.read(reader, 1)
    print(held[-1], flush=True)
    os._exit(0)
held.clear()
os.write(writer, b"x")
os.wait()
""")
    assert ended.stdout == "[1]\n", ended.stderr


def test_fork_that_is_recorded_after_its_end_is_resolved(manager):
    child = children.ForkedChild()
    child.open_pipe()
    child.pipe[1].close()
    eventually(child.poll, "the pipe shows that no child exists")
    holds._record_fork(manager._owner.holders, child)
    assert child.salt not in manager._owner.holders.find_children()


def test_fork_changes_no_record_of_an_object(manager):
    kept = [manager.list() for _ in range(10)]
    before = read_records(manager)
    with FORK.Pool(2) as pool:
        pool.apply(int)
        after = read_records(manager)
    assert all(after[key] == before[key] for key in (items._hold.claim.key for items in kept))


def test_child_holds_no_object_that_is_created_after_its_fork(manager):
    with FORK.Pool(1):
        await_freeing(manager, manager.list()._number)


@pytest.mark.parametrize("fates", [*itertools.product(["drop", "retain"], repeat=2)])
def test_grandchild_can_read_an_object_after_its_ancestors_were_killed(fates):
    ended = run(f"""
import os, signal, time
import dsm_native.mp as mp
from dsm_native._native.waiting import process_alive, process_self
manager, (reader, writer), ancestors = mp.Manager(), os.pipe(), []
if os.fork() == 0:
    items = manager.list([1])
    for fate in {fates}:
        ancestors.append(process_self())
        if os.fork():
            if fate == "drop":
                del items
            os.kill(os.getpid(), signal.SIGKILL)
    while any(process_alive(*ancestor) for ancestor in ancestors):
        time.sleep(0.001)
    manager._owner.holders.sweep()
    os.write(1, str(items).encode())
    os._exit(0)
os.close(writer)
os.read(reader, 1)
""")
    assert ended.stdout == "[1]", ended.stderr


def test_descendants_of_a_killed_holder_keep_its_object_until_they_exit(manager):
    def create_and_fork():
        items = manager.list([1])
        if os.fork() == 0:
            try:
                start.wait(TIMEOUT_S)
                results.put(items[:])
            finally:
                os._exit(0)
        await_reports()
        results.put(items._number)
        os.kill(os.getpid(), signal.SIGKILL)

    start, results = manager.Event(), manager.Queue()
    process = FORK.Process(target=create_and_fork)
    process.start()
    number = results.get(timeout=TIMEOUT_S)
    process.join()
    assert is_stored(manager, number)
    start.set()
    assert results.get(timeout=TIMEOUT_S) == [1]
    await_freeing(manager, number)
    records, prefix = manager._owner.holders._region, f"{process.pid}."
    eventually(
        lambda: holds.collect() or not any(str(key[1]).startswith(prefix) for key in records),
        "the record of its children is deleted",
    )


def test_records_do_not_grow_with_the_children_that_have_exited(manager):
    def count_children():
        return len(manager._owner.holders.find_children()) + len(holds._forked)

    items, before = manager.list(), count_children()
    for _ in range(10):
        process = FORK.Process(target=items.append, args=[1])
        process.start()
        process.join()
    assert len(items) == 10
    assert len(read_records(manager)[items._hold.claim.key]) == 1
    assert count_children() <= before + 5


def test_kill_at_any_line_of_a_release_frees_no_reachable_object(manager):
    def drop(count):
        def trace(frame, event, _):
            if event == "line" and next(lines) == count:
                os.kill(os.getpid(), signal.SIGKILL)
            return trace if frame.f_code.co_filename == holders.__file__ else None

        lines = itertools.count()
        sys.settrace(trace)
        STASH.clear()

    for count in itertools.count():
        stash(manager.list([count]))
        process = FORK.Process(target=drop, args=[count])
        process.start()
        process.join()
        assert read_stash() == [count]
        number = STASH.pop()._number
        assert number not in manager._region
        if process.exitcode == 0:
            break
    assert count > 5


# ---- pools ---------------------------------------------------------------------------------------


def test_call_holds_its_arguments_also_if_the_caller_changes_them(manager):
    start, arguments = manager.Event(), [manager.list([1])]
    number = arguments[0]._number
    pool = mp.get_context("spawn").Pool(1)  # its worker inherits nothing
    with pool:
        totals = pool._supervisor.queue.totals
        pool.apply_async(start.wait)
        eventually(lambda: totals.bytes_sent, "the first call is sent")
        sent, result = totals.bytes_sent, pool.apply_async(list, arguments)
        eventually(lambda: totals.bytes_sent > sent, "the second call is sent")
        arguments.clear()
        start.set()
        assert result.get(TIMEOUT_S) == [1]
        await_freeing(manager, number)


def test_retried_call_finds_its_argument_and_returns_it(manager):
    with FORK.Pool(1, retries=1) as pool:
        items = pool.apply(die_once, [manager.list()])
        assert items[:] == [0, 1]
    number = items._number
    del items, pool
    await_freeing(manager, number)


def test_worker_can_retain_an_argument_and_return_it_later(manager):
    with FORK.ProcessPoolExecutor(1) as executor:
        executor.submit(int).result()
        executor.submit(stash, manager.list([1])).result()
        assert executor.submit(read_stash).result() == [1]
        items = executor.submit(take_from_stash).result()
        number = items._number
        assert is_stored(manager, number)
        del items
        await_freeing(manager, number)


def test_idle_worker_releases_the_arguments_of_its_last_call(manager):
    with FORK.Pool(1) as pool:
        items = manager.list()
        pool.map(items.append, range(20), 1)
        number = items._number
        del items
        eventually(lambda: number not in manager._region, "the worker frees the list")


def test_canceled_call_releases_its_argument(manager):
    start = manager.Event()
    with FORK.ProcessPoolExecutor(1) as executor:
        for _ in range(3):
            executor.submit(start.wait, TIMEOUT_S)
        items = manager.list()
        number, is_canceled = items._number, executor.submit(len, items).cancel()
        del items
        start.set()
        assert is_canceled
        await_freeing(manager, number)


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_initargs_last_for_replaced_workers_and_end_with_the_pool(manager, method):
    items = manager.list([1])
    number, pool = items._number, mp.get_context(method).Pool(1, stash, [items], 1)
    del items
    gc.disable()  # a loop that creates few objects would not run it for many batches
    try:
        with pool:
            assert [pool.apply(read_stash) for _ in range(2)] == [[1]] * 2
        del pool
        await_freeing(manager, number)
    finally:
        gc.enable()


def test_threads_create_pass_and_drop_proxies_while_workers_are_replaced(manager):
    def work(pool):
        for number in range(25):
            outcomes.append(pool.apply(die_once, [manager.list([number])])[:] == [number, 1])

    before, outcomes = count_contents(manager), []
    with FORK.Pool(2, maxtasksperchild=5) as pool:
        threads = [threading.Thread(target=work, args=[pool]) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        pool.close()
        pool.join()  # a worker may be freeing an object
    del pool
    assert outcomes == [True] * 75
    eventually(lambda: holds.collect() or count_contents(manager) == before, "all is freed")
