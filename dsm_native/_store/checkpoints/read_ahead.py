"""Reads and verifies the parts of a large value in a thread, while the caller stores them."""

from __future__ import annotations

from _queue import SimpleQueue  # gevent does not replace this one
from collections.abc import Generator, Iterator
from itertools import islice

from dsm_native._base.threads import Thread

_BATCH_PARTS = 4
_BATCHES = 3
HELD_PARTS = _BATCHES * _BATCH_PARTS  # in use at once, including the one that the caller has


def read_ahead(parts: Iterator[memoryview]) -> Generator[memoryview]:
    """Yield the same parts, or raise their error. Closing the generator ends the thread."""
    requests: SimpleQueue[bool] = SimpleQueue()
    batches: SimpleQueue[list[memoryview] | BaseException] = SimpleQueue()

    def read() -> None:
        try:
            while requests.get():
                batches.put(list(islice(parts, _BATCH_PARTS)))
        except BaseException as error:
            batches.put(error)

    thread = Thread(read, name="dsm-restore", writes=False)
    try:
        thread.start()
    except RuntimeError:  # no thread is available
        yield from parts
        return
    try:
        for _ in range(_BATCHES):
            requests.put(True)
        while batch := batches.get():
            if isinstance(batch, BaseException):
                raise batch
            yield from batch
            requests.put(True)
    finally:
        requests.put(False)
        thread.join()
