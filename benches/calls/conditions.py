"""Activity that has nothing to do with a call, and therefore should not change its cost.

Each condition is a context manager that takes the subjects and a scale, which is 1 except in smoke
tests. Run as a script, this module is the other process of two of the conditions.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import NamedTuple

import dsm_native as dsm

KEYS, PROCESSES, WAITERS = 1_000_000, 100, 1000


@contextlib.contextmanager
def nothing(subjects, scale: float):
    yield


@contextlib.contextmanager
def many_keys(subjects, scale: float):
    region = subjects.cluster.region("unrelated")
    for start in range(0, int(KEYS * scale), 10_000):
        region.put_many(dict.fromkeys(range(start, start + 10_000), 0))
    yield


@contextlib.contextmanager
def busy_thread(subjects, scale: float):
    running = True

    def compute() -> None:
        while running:
            sum(range(100))

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        running = False
        thread.join()


@contextlib.contextmanager
def other_process(role: str, cluster, count: int):
    """Run this module, and wait until it has `count` participants. It exits when its input ends."""
    command = [sys.executable, "-P", __file__, role, cluster.name, str(count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            if len(process.stdout.read(count)) < count:
                raise RuntimeError(f"cannot start {count} {role}; see the error above")
            yield
        finally:
            process.stdin.write(b"." * count)  # forked workers may hold the pipe open


def attached_processes(subjects, scale: float):
    return other_process("processes", subjects.cluster, max(1, int(PROCESSES * scale)))


@contextlib.contextmanager
def idle_waiters(subjects, scale: float):
    """Half are threads of another process, and half are coroutines of this process."""
    count = max(1, int(WAITERS * scale) // 2)
    waiting = threading.Event()
    cluster = subjects.cluster

    async def wait_in_coroutines() -> None:
        for number in range(count):
            _, wait_async, arguments = choose_wait(cluster, number)
            tasks.append(asyncio.create_task(wait_async(*arguments)))
        await asyncio.sleep(0)  # each task runs until it waits
        waiting.set()
        await asyncio.wait(tasks)

    tasks = []
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_until_complete, args=(wait_in_coroutines(),))
    with contextlib.closing(loop), other_process("threads", cluster, count):
        thread.start()
        try:
            if not waiting.wait(60):
                raise RuntimeError(f"cannot start {count} coroutines; see the error above")
            yield
            if ended := [task for task in tasks if task.done()]:
                raise RuntimeError(f"a waiter did not stay idle: {ended[0]}")
        finally:
            for task in tasks:
                loop.call_soon_threadsafe(task.cancel)
            thread.join()


def choose_wait(cluster, number: int) -> tuple[Callable, Callable, tuple]:
    """Return both forms of a wait that no row ends, and their arguments."""
    name = f"idle {number}"
    if number % 4 == 0:
        region = cluster.region("region")  # the rows change other keys of it
        return region.wait, region.wait_async, (name,)
    if number % 4 == 1:
        event = cluster.event(name)
        return event.wait, event.wait_async, ()
    source = cluster.channel(name) if number % 4 == 2 else cluster.queue("idle")
    return source.get, source.get_async, ()


def run_threads(name: str, count: int) -> None:
    cluster = dsm.attach(name)
    for number in range(count):
        wait, _, arguments = choose_wait(cluster, number)
        threading.Thread(target=wait, args=arguments, daemon=True).start()
        os.write(1, b".")
    os.read(0, 1)


def run_processes(name: str, count: int) -> None:
    for _ in range(count):
        if os.fork() == 0:
            with dsm.attach(name) as cluster:
                cluster.region("region").get("a")
                os.write(1, b".")
                os.close(1)
                os.read(0, 1)
            return
    os.close(1)  # the reader then notices a child that failed
    for _ in range(count):
        os.wait()


class Condition(NamedTuple):
    start: Callable
    seconds: float = 0.004  # the least duration of a batch
    batches: int = 3


CONDITIONS = {
    "alone": Condition(nothing),
    "keys": Condition(many_keys),
    # A batch must span several of the interpreter's switch intervals.
    "thread": Condition(busy_thread, seconds=0.025, batches=1),
    "processes": Condition(attached_processes),
    "waiters": Condition(idle_waiters),
}

if __name__ == "__main__":
    {"threads": run_threads, "processes": run_processes}[sys.argv[1]](sys.argv[2], int(sys.argv[3]))
    os._exit(0)
