"""The queues of `dsm_native.mp` behave as the standard ones, and survive kills."""

from __future__ import annotations

import collections
import contextlib
import itertools
import multiprocessing.queues
import os
import pickle
import random
import re
import signal
import threading
import time
import weakref
from concurrent import futures
from multiprocessing.connection import wait
from pathlib import Path
from queue import Empty, Full

import numpy as np
import pytest
from campaigns import SAMPLED
from children import child
from processes import TIMEOUT_S, await_idle, eventually, run

from dsm_native import QueueShutDownError, WorkerLostError, mp

SEED = int(os.environ.get("DSM_SEED", "46"))
KILLS = 2000 if os.environ.get("DSM_LONG") else 40
METHODS = ["fork", "spawn", "forkserver"]
MIB = 1 << 20

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def draw():
    print("seed", SEED)
    return random.Random(SEED)


def run_file(folder, source, *arguments):
    (folder / "script.py").write_text(source)
    ran = run(
        f"import runpy; runpy.run_path('{folder}/script.py', run_name='__main__')", *arguments
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def backed_bytes(queue):
    return os.fstat(queue._fifo.file.fileno()).st_blocks * 512


def outcome_of(queue, name, args):
    try:
        return getattr(queue, name)(*args)
    except Exception as error:
        return type(error), str(error).replace(repr(queue), "")


@pytest.mark.parametrize("kind", ["Queue", "JoinableQueue"])
@pytest.mark.parametrize("maxsize", [-1, 0, 1, 3])
def test_random_calls_have_the_standard_outcomes(draw, kind, maxsize):
    ours, theirs = (
        getattr(one.get_context("fork"), kind)(maxsize) for one in (mp, multiprocessing)
    )
    assert isinstance(ours, type(theirs))
    calls = [("put_nowait", 1), ("put", [2], True, -1), ("put", None, False, 99), ("get_nowait",)]
    calls += [("get", True, 0.001), ("get", False, 99), ("qsize",), ("empty",), ("full",)]
    calls += [("join_thread",), ("__getstate__",), *[("task_done",)] * 3]
    for name, *args in draw.choices(calls, k=200):
        assert not theirs.qsize() or theirs._reader.poll(TIMEOUT_S)
        assert outcome_of(ours, name, args) == outcome_of(theirs, name, args)
    for name, *args in [("close",), ("join_thread",), *calls]:
        assert outcome_of(ours, name, args) == outcome_of(theirs, name, args)


PIPELINE = """
import dataclasses, sys
import dsm_native.mp as mp

@dataclasses.dataclass
class Job:
    data: bytes

def work(jobs, results):
    for job in iter(jobs.get, None):
        results.put(Job(job.data * 2))
        jobs.task_done()

if __name__ == "__main__":
    context = mp.get_context(sys.argv[1])
    jobs, results = context.JoinableQueue(2), context.Queue()
    workers = [context.Process(target=work, args=(jobs, results)) for _ in range(2)]
    for worker in workers:
        worker.start()
    for power in range(21):
        jobs.put(Job(b"x" * 2**power))
    jobs.join()
    for worker in workers:
        jobs.put(None)
    for worker in workers:
        worker.join()
    print(sum(results.get_nowait().data.count(b"x") for _ in range(21)))
"""


@pytest.mark.parametrize("method", METHODS)
def test_a_pipeline_runs_with_every_start_method(tmp_path, method):
    assert run_file(tmp_path, PIPELINE, method) == f"{2**22 - 2}\n"


LOADER = """
import sys, torch
import dsm_native.mp as mp
from torch.utils.data import DataLoader

if __name__ == "__main__":
    rows = torch.arange(4000).reshape(40, 100)
    context = mp.get_context(sys.argv[1])
    batches = iter(DataLoader(rows, 4, num_workers=2, multiprocessing_context=context))
    print(type(batches._data_queue).__module__, torch.cat(list(batches)).equal(rows))
"""


@pytest.mark.parametrize("method", METHODS[:1] if SAMPLED else METHODS)
def test_a_data_loader_uses_the_queues(tmp_path, method):
    pytest.importorskip("torch")
    assert run_file(tmp_path, LOADER, method) == "dsm_native.mp.queues True\n"


def test_an_unpicklable_item_raises_and_takes_no_space():
    queue = mp.JoinableQueue(1)
    with pytest.raises(TypeError, match="lock"):
        queue.put(threading.Lock())
    queue.join()
    queue.put_nowait(2)
    assert queue.get() == 2
    with pytest.raises(RuntimeError, match="through inheritance"):
        pickle.dumps(queue)


def test_items_are_private_copies_and_may_hold_connections():
    queue, frame, (near, far) = mp.Queue(), np.zeros(MIB, "u1"), mp.Pipe()
    frames = []
    for number in range(4):
        queue.put(frame)
        frame += 1
        frames.append(queue.get())
        frames[-1] += number
    assert [set(one[::999]) for one in frames] == [{0}, {2}, {4}, {6}]
    with child(lambda: (queue.put(far), signal.pause())), queue.get() as copy, near, far:
        copy.send("hello")
        assert near.recv() == "hello"


def test_a_long_backlog_stays_in_order_and_its_memory_is_freed(draw):
    queue, expected, source = mp.Queue(), collections.deque(), draw.randbytes(4 * MIB)
    while backed_bytes(queue) < 160 * MIB:  # more than the slots hold
        start = draw.randrange(MIB)
        size = draw.randrange(draw.choice([9, 30_000, MIB // 4]))  # too small for a block
        expected.append(slice(start, start + size))
        queue.put(source[expected[-1]])
        if draw.random() < 0.3:
            assert queue.get() == source[expected.popleft()]
    assert all(queue.get() == source[part] for part in expected)
    assert backed_bytes(queue) < 130 * MIB
    eventually(lambda: queue.empty() and backed_bytes(queue) < 2 * MIB, "the memory is freed")
    queue.put(source)
    assert queue.get() == source


def test_concurrent_threads_and_processes_get_each_item_once_and_in_order():
    queue, results = mp.Queue(5), mp.Queue()

    def serve(name):
        threading.Thread(target=lambda: [queue.put((name, n)) for n in range(2000)]).start()
        results.put([queue.get() for _ in range(2000)])

    with child(serve, "a"), child(serve, "b"), child(serve, "c"):
        shares = [results.get(timeout=TIMEOUT_S) for _ in "abc"]
    assert sorted(itertools.chain(*shares)) == list(itertools.product("abc", range(2000)))
    assert all(sorted(share, key=lambda item: item[0]) == sorted(share) for share in shares)


def create_item(number):
    return number, np.full([3, 9000, 200_000][number % 3], number)


def drain(queue):
    items = [queue.get(timeout=TIMEOUT_S) for _ in range(queue.qsize())]
    assert all(np.array_equal(array, create_item(number)[1]) for number, array in items)
    return [number for number, _ in items]


def test_killed_producers_and_consumers_lose_at_most_the_item_in_hand(draw):
    queue, counts = mp.Queue(6), mp.RawArray("q", 2)

    def produce():
        for number in itertools.count():
            queue.put(create_item(number))
            counts[0] += 1

    def consume():
        while queue.get()[1][-1] == counts[1]:
            counts[1] += 1

    for _ in range(KILLS):
        counts[:] = 0, 0
        first, second = draw.sample([produce, consume], 2)
        with child(first) as one, child(second) as other:
            eventually(lambda: counts[1], "items flow")
            time.sleep(draw.random() / 500)
        assert one.exitcode == other.exitcode == -signal.SIGKILL
        ranges = [range(counts[1] + got, counts[0] + put) for got in (0, 1) for put in (0, 1)]
        assert drain(queue) in map(list, ranges)
    for number in range(6):
        queue.put_nowait(create_item(number))
    assert queue.full()
    assert drain(queue) == list(range(6))


def start_join(queue):
    """Start a thread that joins the queue, and give it the chance to return too early."""
    joiner = threading.Thread(target=queue.join, daemon=True)
    joiner.start()
    joiner.join(0.3)
    return joiner


def test_every_joiner_raises_for_lost_items_once_the_others_are_done():
    queue = mp.JoinableQueue()
    for _ in range(2):
        for number in range(3):
            queue.put(number)
        queue.get()
        with child(lambda: (queue.get(), queue.get(), signal.pause())):
            eventually(queue.empty, "the child has its items")
        with futures.ThreadPoolExecutor(2) as threads:
            joins = [threads.submit(queue.join) for _ in range(2)]
            assert not futures.wait(joins, 0.3).done
            queue.task_done()
        for join in joins:
            with pytest.raises(WorkerLostError, match="2 item"):
                join.result()
        queue.join()
    for _ in range(4):  # the program may still stand in for the killed consumers
        queue.task_done()
    with pytest.raises(ValueError, match="too many times"):
        queue.task_done()


def test_join_waits_for_the_item_of_a_consumer_that_has_exited():
    queue = mp.JoinableQueue()
    queue.put(1)
    with child(queue.get) as consumer:
        consumer.join()
    joiner = start_join(queue)
    assert joiner.is_alive()
    queue.task_done()
    joiner.join()


def test_a_program_can_wait_for_several_queues():
    queues = [mp.Queue(), mp.Queue()]
    readers = [queue._reader for queue in queues]
    assert wait(readers, 0) == []
    with child(queues[1].put, "item"):
        assert wait(readers, TIMEOUT_S) == [queues[1]._reader]
    assert queues[1].get() == "item"
    assert wait(readers, 0) == []
    with pytest.raises(Empty):
        queues[1].get_nowait()


@pytest.mark.parametrize(
    "trigger",
    [
        "signal.signal(signal.SIGALRM, lambda *_: queue.put(7)); signal.setitimer(0, 0.05)",
        "import gevent; gevent.spawn_later(0.05, queue.put, 7)",
    ],
)
def test_signal_handlers_and_greenlets_run_during_a_wait(trigger):
    if "gevent" in trigger:
        pytest.importorskip("gevent")
    ran = run(
        f"import signal, dsm_native.mp as mp; queue = mp.Queue(); {trigger}; print(queue.get())"
    )
    assert ran.stdout == "7\n", ran.stderr


def test_exception_of_a_signal_handler_during_put_reaches_the_caller():
    signals = [signal.SIGUSR1]

    class Item:
        def __reduce__(self):
            if signals:
                signal.raise_signal(signals.pop())
            return int, ()

    queue, previous = mp.Queue(), signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
    try:
        with pytest.raises(ZeroDivisionError):
            queue.put(Item())
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert queue.empty()


def test_many_queues_fit_an_address_space_limit_and_reach_a_process_without_it():
    ran = run("""
import os, resource, dsm_native.mp as mp
original = resource.getrlimit(resource.RLIMIT_AS)
resource.setrlimit(resource.RLIMIT_AS, (2 << 30, original[1]))
queues = [mp.Queue() for _ in range(300)]
queues[0].put(item := os.urandom(3_000_000))
resource.setrlimit(resource.RLIMIT_AS, original)
args = "target.put(source.get())", {"source": queues[0], "target": queues[1]}
mp.get_context("spawn").Process(target=exec, args=args).start()
print(queues[1].get() == item)
""")
    assert ran.stdout == "True\n", ran.stderr


def test_a_dropped_queue_leaves_no_descriptor_or_mapping():
    queue = mp.JoinableQueue()
    queue.put(1)
    queue.get()
    inode, descriptor = os.fstat(queue._fifo.file.fileno()).st_ino, weakref.ref(queue._fifo.file)
    maps = Path("/proc/self/maps")
    assert re.search(rf" {inode} +/memfd:", maps.read_text())
    del queue
    assert not re.search(rf" {inode} +/memfd:", maps.read_text())
    assert descriptor() is None


ORPHAN = """
import os, signal, dsm_native.mp as mp

def consume():
    mp.parent_process().join()
    print(len(queue.get()), os.fstat(queue._fifo.file.fileno()).st_nlink, flush=True)

queue = mp.Queue()
mp.get_context("fork").Process(target=consume).start()
queue.put(bytes(5_000_000))
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_items_outlive_a_killed_parent_in_memory_that_has_no_name():
    ran = run(ORPHAN)
    assert ran.stdout == "5000000 0\n", ran.stderr


@pytest.mark.parametrize("closes_first", [False, True])
def test_a_drained_and_closed_queue_returns_its_memory(closes_first):
    def produce():
        for _ in range(20):
            queue.put(bytes(MIB))
        if closes_first:
            queue.close()

    queue = mp.Queue()
    with child(produce) as producer:
        producer.join()
    assert all(queue.get() == bytes(MIB) for _ in range(20))
    if not closes_first:
        queue.close()
    assert backed_bytes(queue) < MIB


def test_the_timeout_of_put_holds_behind_a_stopped_producer():
    def produce():
        item = [np.zeros(MIB // 8, "u1") for _ in range(64)]  # each is too small for a block
        while True:
            queue.put(item)
            queue.get()

    def is_refused():
        os.kill(producer.pid, signal.SIGSTOP)
        try:
            queue.put(None, timeout=0.01)
        except Full:
            return True
        os.kill(producer.pid, signal.SIGCONT)
        return False

    queue = mp.Queue()
    with child(produce) as producer:
        eventually(is_refused, "the producer is stopped within a put")
        with pytest.raises(Full):
            queue.put_nowait(None)
    queue.put_nowait(None)


@pytest.mark.parametrize("create", ["mp.Queue()", "mp.JoinableQueue()", "mp.Manager().Queue()"])
def test_a_lack_of_descriptors_raises_an_error(create):
    ran = run(f"""
import contextlib, os, resource, dsm_native.mp as mp
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
queue, pipe, files, refusals = {create}, mp.Pipe(), [], 0
with contextlib.suppress(OSError):
    while True:
        files.append(os.dup(1))
while True:
    try:
        {create}
        queue.put(pipe[0])
        break
    except OSError:
        refusals += 1
        os.close(files.pop())
for file in files:
    os.close(file)
queue.get().send(refusals > 0)
print(pipe[1].recv())
""")
    assert ran.stdout == "True\n", ran.stderr[-2000:]


def test_empty_means_that_no_item_waits():
    def take_all():
        with contextlib.suppress(Empty):
            while True:
                queue.get_nowait()
        left.put(queue.qsize())

    queue, left = mp.Queue(), mp.Queue()
    for _ in range(60):
        queue.put([np.zeros(MIB // 8, "u1") for _ in range(16)])
    with child(take_all), child(take_all), child(take_all):
        assert [left.get(timeout=TIMEOUT_S) for _ in range(3)] == [0, 0, 0]


class PicklesForever:
    def __reduce__(self):
        signal.pause()


def test_a_put_takes_its_space_before_it_pickles_and_a_kill_returns_that():
    queue = mp.Queue(1)

    def is_refused():
        try:
            queue.put_nowait(None)
        except Full:
            return True
        return queue.get()

    with child(queue.put, PicklesForever()):
        eventually(is_refused, "the child has the space")
    queue.put_nowait(1)
    assert queue.get() == 1


@pytest.mark.parametrize("immediate", [False, True])
def test_shutdown_wakes_producers_and_ends_the_queue(immediate):
    queue, items = mp.JoinableQueue(3), [b"small", bytes(100_000), bytes(MIB)]
    for item in items:
        queue.put(item)
    with child(pytest.raises, QueueShutDownError, queue.put, 4) as producer:
        await_idle(producer.pid)
        queue.shutdown(immediate)
        producer.join()
    assert producer.exitcode == 0
    assert (queue.is_shutdown, queue.unfinished_tasks) == (True, 0 if immediate else 3)
    for item in [] if immediate else items:
        assert queue.get() == item
        queue.task_done()
    queue.join()
    for call in (queue.get, queue.get_nowait, lambda: queue.put_nowait(5)):
        with pytest.raises(QueueShutDownError):
            call()
    assert queue.empty()
    assert backed_bytes(queue) < MIB


def test_shutdown_wakes_all_consumers_and_pollers():
    queue = mp.Queue()
    reader, consume = queue._reader, (pytest.raises, QueueShutDownError, queue.get)
    assert wait([reader], 0) == []
    with child(*consume) as one, child(*consume) as other:
        await_idle(one.pid, other.pid)
        queue.shutdown()
        one.join()
        other.join()
    assert one.exitcode == other.exitcode == 0
    assert wait([reader], 0) == [reader]
    assert reader.poll()


def test_tensors_outlive_their_producer_and_hold_only_their_own_elements():
    torch = pytest.importorskip("torch")

    def create_tensors():
        table = torch.arange(6000.0).reshape(60, 100)
        return [
            table[3],
            table[:4, :4].T,
            torch.nn.Parameter(table[5]),
            table[:0],
            table[1].bfloat16(),
        ]

    queue = mp.Queue()
    with child(lambda: queue.put(create_tensors())) as producer:
        producer.join()
    for got, sent in zip(queue.get(), create_tensors(), strict=True):
        assert (type(got), got.requires_grad) == (type(sent), sent.requires_grad)
        assert got.equal(sent)
        assert (got.untyped_storage().nbytes(), got.is_shared()) == (got.nbytes, False)


def test_a_tensor_that_is_shared_on_purpose_stays_shared_when_it_is_passed_on():
    torch = pytest.importorskip("torch")
    there, back = mp.Queue(), mp.Queue()

    def own_a_tensor():
        there.put(tensor := torch.zeros(3).share_memory_())
        back.get().add_(1)
        there.put(tensor.tolist())

    with child(own_a_tensor):
        back.put(there.get(timeout=TIMEOUT_S))
        assert there.get(timeout=TIMEOUT_S) == [1, 1, 1]


def test_an_empty_tensor_can_grow_and_an_expanded_one_stays_small():
    torch = pytest.importorskip("torch")
    queue = mp.Queue()
    queue.put((torch.empty(0), torch.arange(100).expand(1000, -1)))
    empty, expanded = queue.get()
    assert torch.ones(3, out=empty).tolist() == [1, 1, 1]
    assert expanded.untyped_storage().nbytes() == 800
    assert expanded[999].equal(torch.arange(100))


@pytest.mark.parametrize("is_retained", [False, True])
def test_slices_of_an_inherited_shared_tensor_outlive_their_producer(is_retained):
    torch = pytest.importorskip("torch")
    queue, start, tensors = mp.Queue(), mp.Queue(), [torch.arange(4).share_memory_()]
    with child(lambda: start.get() and queue.put(tensors[0].split(2))) as producer:
        if not is_retained:
            tensors.clear()
        start.put(True)
        producer.join()
    parts = queue.get()
    assert [part.tolist() for part in parts] == [[0, 1], [2, 3]]
    parts[1].zero_()
    assert [tensor.tolist() for tensor in tensors] == [[0, 1, 0, 0]] * is_retained
