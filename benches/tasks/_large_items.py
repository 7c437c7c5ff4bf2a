"""One transfer of large items: two processes create them, and a third reads each one once.

    _large_items.py CARRIER BYTES COUNT [RECEIVER [START_METHOD]]

It prints the seconds, and the receiver's CPU seconds. Both include the start and the end of the
senders, and exclude the imports. BYTES is a number, or a range such as 100000-9000000.
"""

import multiprocessing
import random
import sys
import time
from multiprocessing import shared_memory

import numpy as np

SENDERS, SLOTS = 2, 4
IMAGE = 3, 224, 224
IMAGE_BYTES = 4 * 3 * 224 * 224


def create(job):
    number, size = job
    return np.full(size // 8, number, "i8")


def read(item):
    return int(item.max())


def put_all(queue, jobs):
    for job in jobs:
        queue.put(create(job))


def fill_slots(memory, free, filled, jobs):
    slots = np.ndarray((SLOTS, memory.size // SLOTS // 8), "i8", memory.buf)
    for job in jobs:
        item, slot = create(job), free.get()
        slots[slot, : len(item)] = item
        filled.put((slot, len(item)))


def start_senders(context, target, args, jobs):
    shares = [jobs[first::SENDERS] for first in range(SENDERS)]
    senders = [context.Process(target=target, args=(*args, share)) for share in shares]
    for sender in senders:
        sender.start()
    return senders


def through_ring(context, jobs):
    """A hand-written set of reused slots. An item is valid until the next one is taken."""
    memory = shared_memory.SharedMemory(create=True, size=SLOTS * max(size for _, size in jobs))
    free, filled = context.SimpleQueue(), context.SimpleQueue()
    for slot in range(SLOTS):
        free.put(slot)
    senders = start_senders(context, fill_slots, (memory, free, filled), jobs)
    slots = np.ndarray((SLOTS, memory.size // SLOTS // 8), "i8", memory.buf)
    for _ in jobs:
        slot, length = filled.get()
        yield slots[slot, :length]
        free.put(slot)
    for sender in senders:
        sender.join()
    memory.unlink()


def through_queue(context, jobs):
    queue = context.Queue(SLOTS)
    senders = start_senders(context, put_all, (queue,), jobs)
    for _ in jobs:
        yield queue.get()
    for sender in senders:
        sender.join()


def through_imap(context, jobs):
    with context.Pool(SENDERS) as pool:
        yield from pool.imap(create, jobs)


def through_unordered(context, jobs):
    with context.Pool(SENDERS) as pool:
        yield from pool.imap_unordered(create, jobs)


def through_executor(context, jobs):
    from dsm_native.mp import ProcessPoolExecutor

    with ProcessPoolExecutor(SENDERS, context) as executor:
        yield from executor.map(create, jobs, buffersize=SLOTS)


def through_arguments(context, jobs):
    """Here the program creates the items, and the workers read them."""
    with context.Pool(SENDERS) as pool:
        yield from map(np.array, pool.imap(read, map(create, jobs)))


class Images:
    def __init__(self, batches, batch_size):
        self.batches, self.batch_size = batches, batch_size

    def __len__(self):
        return self.batches * self.batch_size

    def __getitem__(self, index):
        return np.full(IMAGE, index // self.batch_size, "f4")


def through_loader(context, jobs):
    if type(context).__module__.startswith("dsm_native"):
        from dsm_native.torch import DataLoader
    else:
        from torch.utils.data import DataLoader

    batch_size = round(jobs[0][1] / IMAGE_BYTES)
    context = multiprocessing.get_context(context.get_start_method())
    options = {"num_workers": SENDERS, "multiprocessing_context": context}
    for batch in DataLoader(Images(len(jobs), batch_size), batch_size, **options):
        yield batch.numpy()


def receive(items, receiver):
    """Return the sum of the items' numbers."""
    total, retained = 0, []
    for item in items:
        total += read(item)
        if receiver == "write":
            item += 1
        elif receiver in ("collect", "retain"):
            retained.append(item)
        if receiver == "collect" and len(retained) == 32:
            retained.clear()
    return total


def main(carrier, sizes, count, receiver="read", method="fork"):
    library, _, kind = carrier.rpartition(".")
    if library == "mp":
        import dsm_native.mp as module
    else:
        module = multiprocessing
    if kind == "loader":
        __import__("dsm_native.torch" if library == "mp" else "torch.utils.data")
    low, high = (int(sizes.split("-")[end]) for end in (0, -1))
    draw = random.Random(0)
    jobs = [(n, int(low * (high / low) ** draw.random()) // 8 * 8) for n in range(int(count))]
    start, cpu_start = time.perf_counter(), time.process_time()
    total = receive(globals()[f"through_{kind}"](module.get_context(method), jobs), receiver)
    print(time.perf_counter() - start, time.process_time() - cpu_start)
    assert total == sum(range(len(jobs)))


if __name__ == "__main__":
    main(*sys.argv[1:])
