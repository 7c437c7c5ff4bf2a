"""Arrays under constant contention. No process is stopped or killed, so no call may fail."""

from __future__ import annotations

import io
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
from array_holder import in_thread
from processes import TIMEOUT_S, eventually

import dsm_native as dsm


@contextmanager
def relay(array, block_s):
    """Run writers of the first and the last row, so that both tiles are never free at once.

    Each ends its block when the other has started or was refused.
    """
    over = threading.Event()

    def write():
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as last:
            writers = [(first, ExitStack(), 0), (last, ExitStack(), -1)]
            for thread, stack, row in itertools.cycle(writers):
                thread.submit(stack.close).result()
                if over.wait(block_s):
                    break
                with suppress(dsm.LockTimeoutError):
                    thread.submit(stack.enter_context, array.writing(row, timeout=0)).result()
            for thread, stack, _ in writers:
                thread.submit(stack.close).result()

    writer = in_thread(write)
    try:
        eventually(lambda: array.stats()["writers"], "they have begun")
        yield
    finally:
        over.set()
        writer.join()


@pytest.mark.parametrize("call", ["reading", "checkpoint"])
def test_writers_of_different_tiles_do_not_starve_a_reader(cluster, call):
    array = cluster.array("grid", (3, 4), tile_rows=1)
    with relay(array, 0.05):
        if call == "checkpoint":
            assert cluster.checkpoint(io.BytesIO()).arrays == 1
        else:
            with array.reading(timeout=TIMEOUT_S), ThreadPoolExecutor(1) as other:
                assert array.stats()["readers"] == 1
                with pytest.raises(dsm.LockTimeoutError):
                    other.submit(array.writing(0, timeout=0).__enter__).result()
    assert array.versions()[1] == 0, "nobody wrote there"
