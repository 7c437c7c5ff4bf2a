"""Runs a step in several threads at once, and raises the first error of any of them."""

import sys
import threading
import time

from campaigns import length
from processes import FREE_THREADED

THREADS = 4
SECONDS = length(0.5 if FREE_THREADED else 0.05, 20.0, "DSM_THREAD_SECONDS")
ROUNDS_MIN = 3


def in_threads(*functions):
    """Call each function in a thread of its own, and return the results."""
    start, results, errors = threading.Barrier(len(functions)), {}, []

    def run(index, function):
        start.wait()
        try:
            results[index] = function()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=it, daemon=True) for it in enumerate(functions)]
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)  # with the GIL, this is as close as threads get to a race
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        sys.setswitchinterval(interval)
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(functions))]


def race(*steps):
    """Repeat `step(thread, round)` in each thread, and return the number of rounds of each.

    The threads take the steps in turn, so a single step runs in all of them.
    """
    end = time.monotonic() + SECONDS

    def repeat(thread):
        step, rounds = steps[thread % len(steps)], 0
        while rounds < ROUNDS_MIN or time.monotonic() < end:
            step(thread, rounds)
            rounds += 1
        return rounds

    threads = range(max(THREADS, len(steps)))
    return in_threads(*[lambda thread=thread: repeat(thread) for thread in threads])


def campaign():
    """Yield the numbers of rounds that each start their own threads."""
    end, number = time.monotonic() + SECONDS, 0
    while number == 0 or time.monotonic() < end:
        yield number
        number += 1
