"""A receiver uses a large item's block in place, and nothing but the speed shows it."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import random
import signal
import threading
import zlib
from pathlib import Path
from queue import Empty, Full

import numpy as np
import pytest
from campaigns import choose_seed, length
from children import child
from processes import TIMEOUT_S, eventually, run

from dsm_native import WorkerLostError, mp

MIB = 1 << 20
SIZES = [900, 100_000, 262_144, 300_001, 550_000, MIB, 2 * MIB + 5]
CONTEXT = mp.get_context("fork")

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def create(number, size=MIB):
    return np.arange(number, number + size // 4 + 1, dtype="u4").view("u1")[:size].copy()


def is_lent(array):
    return is_lent_at(array.__array_interface__["data"][0])


def is_lent_at(address):
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(word, 16) for word in line.split()[0].split("-"))
        if start <= address < end:
            return line.split()[1] == "rw-s"
    raise AssertionError("the address is not mapped")


def count_mib(descriptor):
    return os.fstat(descriptor.fileno()).st_blocks * 512 // MIB


def pass_on(queue, item):
    queue.put(item)
    return queue.get()


def test_a_block_is_reused_once_its_last_view_is_gone():
    queue = mp.Queue()
    first = pass_on(queue, create(1))
    view, address = first[100:], first.ctypes.data
    assert is_lent(view)
    assert view.flags.writeable
    del first
    second = pass_on(queue, create(2))
    assert np.array_equal(view, create(1)[100:])
    del view
    assert pass_on(queue, create(3)).ctypes.data == address != second.ctypes.data


def test_a_retained_label_does_not_hold_its_images():
    queue = mp.Queue()
    items = ({"images": create(n, 8 * MIB), "label": create(n, 300_000)} for n in range(20))
    labels = [pass_on(queue, item)["label"] for item in items]
    assert count_mib(queue._fifo.file) < 16
    assert all(np.array_equal(label, create(n, 300_000)) for n, label in enumerate(labels))


def test_a_receiver_may_retain_everything():
    queue = mp.Queue(2)
    with child(lambda: [queue.put(create(n, 4 * MIB)) for n in range(30)]):
        items = [queue.get(timeout=TIMEOUT_S) for _ in range(30)]
    assert 2 <= sum(map(is_lent, items)) < 10
    assert all(np.array_equal(item, create(n, 4 * MIB)) for n, item in enumerate(items))


def test_a_backlog_may_have_more_large_items_than_there_are_blocks():
    queue = mp.Queue()
    for number in range(530):
        queue.put(create(number, 262_144))
    assert all(np.array_equal(queue.get(), create(n, 262_144)) for n in range(530))
    eventually(lambda: queue.empty() and count_mib(queue._fifo.file) < 2, "idle blocks are freed")


def test_frames_tables_and_tensors_are_lent():
    pandas, arrow, torch = map(pytest.importorskip, ["pandas", "pyarrow", "torch"])
    queue, column = mp.Queue(), np.arange(100_000.0)
    sent = pandas.DataFrame({"x": column}), arrow.table({"x": column}), torch.arange(100_000)
    frame, table, tensor = pass_on(queue, sent)
    assert frame.equals(sent[0])
    assert table.equals(sent[1])
    assert tensor.equal(sent[2])
    assert is_lent(frame["x"].to_numpy())
    assert is_lent_at(table["x"].chunk(0).buffers()[1].address)
    assert is_lent_at(tensor.data_ptr())


@pytest.mark.parametrize("fork", [os.fork, ctypes.PyDLL(None).fork], ids=["python", "c"])
@pytest.mark.parametrize("ends_first", [False, True])
def test_a_fork_gives_each_process_its_own_array(fork, ends_first):
    queue = mp.Queue()
    array = pass_on(queue, create(1))
    array[:10] = 0
    if ends_first:
        queue = mp.Queue()
    expected, (reader, writer) = array.copy(), os.pipe()
    if (pid := fork()) == 0:
        os.read(reader, 1)
        is_intact = np.array_equal(array, expected)
        array[:] = 8
        os._exit(not is_intact)
    array[:] = 7
    pass_on(queue, create(2))
    os.write(writer, b"1")
    assert os.waitpid(pid, 0)[1] == 0
    assert (array == 7).all()
    os.close(reader)
    os.close(writer)


def test_a_fork_loses_no_write_of_another_thread():
    counts, rounds, is_done = pass_on(mp.Queue(), np.zeros(MIB, "i8")), [0], threading.Event()

    def count():
        while not is_done.is_set():
            np.add(counts, 1, out=counts)
            rounds[0] += 1

    (thread := threading.Thread(target=count)).start()
    eventually(lambda: rounds[0], "the thread counts")
    with child(int):
        is_done.set()
    thread.join()
    assert not is_lent(counts)
    assert (counts == rounds[0]).all()


def test_an_array_outlives_its_queue_and_holds_no_other_memory():
    queue = mp.Queue()
    for number in range(8):
        queue.put((create(number, 4 * MIB), bytes(200_000)))
    array, _ = queue.get()
    with open(os.dup(queue._fifo.file.fileno()), "rb") as file:
        del queue
        assert count_mib(file) == 4
        assert np.array_equal(array, create(0, 4 * MIB))
        del array
        assert count_mib(file) == 0


def test_unread_items_are_freed_although_another_process_had_the_queue_longer():
    queues, other = [mp.Queue()], mp.Queue()
    for number in range(8):
        queues[0].put(create(number, 4 * MIB))
    with child(signal.pause):
        array = queues[0].get()
        number = os.dup(queues[0]._fifo.file.fileno())
        queues.clear()

    def is_freed():
        pass_on(other, create(0))
        return count_mib(file) == 4

    with open(number, "rb") as file:
        eventually(is_freed, "only the array is left")
    assert np.array_equal(array, create(0, 4 * MIB))


def test_retained_items_do_not_hold_much_larger_blocks():
    queue, retained = mp.Queue(), []
    for number in range(20):
        pass_on(queue, create(0, 4 * MIB))
        retained.append(pass_on(queue, create(number, 2 * MIB + 8)))
    assert sum(map(is_lent, retained)) <= 3


def test_dropping_a_queue_leaves_its_items_to_the_other_processes():
    queues, is_dropped = [mp.Queue()], CONTEXT.Event()
    queues[0].put(create(1))

    def consume():
        is_dropped.wait()
        assert np.array_equal(queues[0].get_nowait(), create(1))

    with child(consume) as consumer:
        queues.clear()
        is_dropped.set()
        consumer.join()
    assert consumer.exitcode == 0


RETAINED = []


def retain(queue, count, size, reports):
    queue.get()  # a receiver that has dropped an item gets more loans
    RETAINED.extend(queue.get() for _ in range(count))
    reports.put(sum(map(is_lent, RETAINED)) * size)


def retain_and_wait(*arguments):
    retain(*arguments)
    signal.pause()


def test_a_consumer_frees_its_blocks_when_it_exits():
    queue, reports = mp.Queue(), mp.Queue()
    for number in range(21):
        queue.put(create(number))
    with child(retain, queue, 20, MIB, reports) as consumer:
        assert reports.get(timeout=TIMEOUT_S) == 20 * MIB
        consumer.join()
        assert count_mib(queue._fifo.file) < 4


def test_an_unused_queue_frees_the_blocks_of_a_killed_consumer():
    queue, reports, item = mp.Queue(2), mp.Queue(), create(0, 8 * MIB)
    with child(retain_and_wait, queue, 18, 8 * MIB, reports):
        for _ in range(19):
            queue.put(item)
        assert reports.get(timeout=TIMEOUT_S) > 128 * MIB
    eventually(lambda: count_mib(queue._fifo.file) < 32, "the blocks are freed")


def test_a_producer_neither_maps_nor_checks_each_block_that_consumers_retain():
    def read_counter(file, label):
        lines = Path(f"/proc/thread-self/{file}").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(label))

    queues, item = (mp.Queue(1), mp.Queue()), create(0)
    with contextlib.ExitStack() as consumers:
        for _ in range(3):
            consumers.enter_context(child(retain_and_wait, queues[0], 25, MIB, queues[1]))
        reads, shared_kib = read_counter("io", "syscr"), read_counter("status", "RssShmem")
        for _ in range(3 * 26):
            queues[0].put(item)
        assert read_counter("io", "syscr") - reads < 6 * 3 * 26
        assert read_counter("status", "RssShmem") - shared_kib < 30 << 10
        assert [queues[1].get(timeout=TIMEOUT_S) for _ in range(3)] == [25 * MIB] * 3


def test_results_outlive_their_pool():
    with CONTEXT.Pool(2) as pool:
        results = pool.map(create, range(4), 1)
        assert all(map(is_lent, results))
    assert all(np.array_equal(result, create(n)) for n, result in enumerate(results))


def overwrite_and_die_once(array, marker):
    checksum = zlib.crc32(array)
    array[:] = 0
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return checksum


def test_only_a_call_that_cannot_run_again_borrows_its_arguments(tmp_path):
    with CONTEXT.Pool(1) as pool:
        assert pool.apply(is_lent, (create(1),))
    with CONTEXT.Pool(1, retries=1) as pool:
        checksum = pool.apply(overwrite_and_die_once, (create(1), tmp_path / "marker"))
    assert checksum == zlib.crc32(create(1))


def test_a_node_gets_a_copy_of_a_lent_array(cluster):
    array = pass_on(mp.Queue(), create(1))
    cluster.submit(lambda own: own.fill(0), array).result()
    assert np.array_equal(array, create(1))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("limit", "is_lent"),
    [
        ("seccomp.refuse(*seccomp.GVISOR)", False),
        ("seccomp.refuse(*seccomp.QEMU_USER)", False),
        ("seccomp.refuse(*seccomp.LINUX_4_18)", True),
        ("resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 30, 1 << 30))", False),
        ("resource.setrlimit(resource.RLIMIT_DATA, (8 << 30, 8 << 30))", False),
    ],
)
def test_items_stay_private_in_sandboxes_and_under_limits(limit, is_lent):
    ran = run(f"""
import os, resource, seccomp, numpy as np, dsm_native.mp as mp
{limit}
with mp.get_context("fork").Pool(1) as pool:
    queue = mp.Queue()
    queue.put(pool.apply(np.negative, (np.full(500_000, -1),)))
array = queue.get()
print(type(array.base).__name__ == "Block")
if not os.fork():
    array[:] = 2
    os._exit(0)
os.wait()
queue.put(np.full(500_000, 3))
print(set(array.tolist()), set(queue.get().tolist()))
""")
    assert ran.stdout == f"{is_lent}\n{{1}} {{3}}\n", ran.stderr


# ---- generated programs --------------------------------------------------------------------------


class Shelf:
    """The arrays that one process has received, each with a plain copy that gets the same steps."""

    def __init__(self, draw):
        self.draw, self.pairs = draw, []

    def add(self, item):
        array, checksum = item
        assert zlib.crc32(array) == checksum
        self.pairs.append((array, array.copy()))

    def choose_item(self):
        """Return a new item, or forward one."""
        if self.pairs and self.draw.random() < 0.4:
            array, copy = self.draw.choice(self.pairs)
            return array[:], zlib.crc32(copy)  # an object that a chunk repeats would stay one
        array = create(self.draw.randrange(1 << 30), self.draw.choice(SIZES))
        return array, zlib.crc32(array)

    def change(self):
        if not self.pairs:
            return
        step = self.draw.choices(["drop", "slice", "overwrite", "fork"], [8, 3, 3, 0.3])[0]
        pair = self.pairs.pop(self.draw.randrange(len(self.pairs)))
        if step == "slice":
            start = self.draw.randrange(len(pair[0]) // 8 + 1)
            pair = pair[0][start:], pair[1][start:]
        elif step == "overwrite":
            pair[0][::7] = pair[1][::7] = self.draw.randrange(256)
        if step != "drop":
            self.pairs.append(pair)
        if step == "fork":
            self.fork()

    def fork(self):
        if (pid := os.fork()) == 0:
            is_intact = self.is_intact()
            for array, _ in self.pairs:
                array[:] = 0
            os._exit(not is_intact)
        assert os.waitpid(pid, 0)[1] == 0

    def is_intact(self):
        return all(np.array_equal(*pair) for pair in self.pairs)


def exchange(queue, shelf):
    if shelf.draw.random() < 0.5 and not queue.full():
        with contextlib.suppress(Full):
            queue.put_nowait(shelf.choose_item())
    else:
        with contextlib.suppress(Empty):
            shelf.add(queue.get_nowait())
    shelf.change()
    assert shelf.is_intact()


@pytest.mark.long
def test_generated_programs_on_a_queue_see_what_plain_copies_would():
    print("seed", seed := choose_seed())
    queue, shelf, steps = mp.Queue(4), Shelf(random.Random(seed)), CONTEXT.RawValue("q")

    def serve(own_seed):
        own = Shelf(random.Random(own_seed))
        own.pairs, shelf.pairs = shelf.pairs, []
        while True:
            exchange(queue, own)
            steps.value += 1

    for number in range(length(10, 2000)):
        goal = steps.value + shelf.draw.randrange(1, 60)
        with child(serve, f"{seed} {number}") as one, child(serve, f"{number} {seed}b") as other:
            while steps.value < goal and one.is_alive() and other.is_alive():
                exchange(queue, shelf)
        assert one.exitcode == other.exitcode == -signal.SIGKILL
    while not queue.empty():
        shelf.add(queue.get())
    for _ in range(4):
        queue.put_nowait(create(0))
    queue.shutdown(immediate=True)
    assert shelf.is_intact()
    shelf.pairs.clear()
    eventually(lambda: queue.empty() and count_mib(queue._fifo.file) < 2, "no block is left")


workers_shelf = Shelf(random.Random())


def exchange_in_worker(job):
    seed, item = job
    workers_shelf.draw.seed(seed)
    workers_shelf.add(item)
    workers_shelf.change()
    workers_shelf.change()
    assert workers_shelf.is_intact()
    if seed % 37 == 0:  # the kill may hit any step of this or a later call
        signal.setitimer(signal.ITIMER_REAL, workers_shelf.draw.random() / 500 + 1e-6)
    return workers_shelf.choose_item()


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("retries", [0, 1])
def test_generated_programs_on_a_pool_see_what_plain_copies_would(retries):
    print("seed", seed := choose_seed())
    shelf, seeds = Shelf(random.Random(seed)), itertools.count(seed << 20)
    with CONTEXT.Pool(2, signal.signal, (signal.SIGALRM, signal.SIG_DFL), retries=retries) as pool:
        for _ in range(length(40, 3000)):
            jobs = [(next(seeds), shelf.choose_item()) for _ in range(6)]
            chunksize = shelf.draw.choice([1, 3])
            for item in pool.map(exchange_in_worker, jobs, chunksize, return_exceptions=True):
                if not isinstance(item, WorkerLostError):
                    assert not isinstance(item, Exception), item.__cause__
                    shelf.add(item)
                shelf.change()
                shelf.change()
            assert shelf.is_intact()
        assert pool.report().deaths
        with open(os.dup(pool._supervisor._calls.fileno()), "rb") as file:
            pool.terminate()
            assert shelf.is_intact()
            jobs = item = shelf = None
            eventually(lambda: count_mib(file) < 2, "no block is left")
