"""Large values reach each host once, are shared there, and are freed."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from processes import TIMEOUT_S, environment, eventually, started

import dsm_native as dsm
from dsm_native._tasks.scheduling.broadcasts import LocalValue
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native.scale import HostsExecutor
from dsm_native.scale import _parcels as parcels

LENGTH = 100_000


def locate(array, _item=None):
    """Return the host, and the inode and name of the file that holds the array."""
    return dsm.current().name, *find_file(array)


def find_file(array):
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, _, _, *file = line.split()
        start, end = (int(word, 16) for word in span.split("-"))
        if start <= array.ctypes.data < end:
            return file[:2]
    raise AssertionError("the array is not mapped")


def is_freed(name):
    """A mapping of such a file has a descriptor too."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            for number in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    if name in os.readlink(f"/proc/{pid}/fd/{number}"):
                        return False
    return True


def await_freeing(*names):
    eventually(lambda: all(map(is_freed, names)), "the copies are freed", timeout_s=90)


@pytest.fixture(params=["local", "hosts"])
def create_pool(request):
    if request.param == "hosts":
        yield partial(HostsExecutor, request.getfixturevalue("hosts").client, linger=0, nodes=2)
    else:
        with dsm.Cluster(nodes=2) as cluster:
            yield cluster.executor


def test_broadcast_handle_becomes_the_value_at_any_depth(create_pool):
    weights = np.arange(LENGTH)
    with create_pool() as pool:
        model = pool.broadcast({"weights": weights, "calls": []})
        weights[:] = 0
        assert pool.submit(lambda it: it["weights"][5], it=model).result() == 5
        assert list(pool.map(lambda at: model["weights"][at], range(9))) == list(range(9))
        assert list(pool.map(len, [model] * 4, chunksize=2)) == [2] * 4
        assert pool.submit(lambda it: len(it[0]), pool.broadcast([model])).result() == 2
        assert pool.submit(pool.broadcast(repr), pool.broadcast(None)).result() == "None"
        with pytest.raises(ValueError, match="read-only"):
            pool.submit(lambda it: it["weights"].fill(0), model).result()
        assert pool.submit(lambda it: it["weights"], model).result().flags.writeable

        def count(it):
            return it["calls"].append(0) or len(it["calls"])

        assert max(pool.submit(count, model).result() for _ in range(5)) > 1  # unpickled once
        last = pool.submit(len, model)
        pool.shutdown(wait=False)
        assert last.result() == 2
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.broadcast(1)
    with create_pool() as other, pytest.raises(dsm.UsageError, match="has shut down"):
        other.submit(len, model)


def test_broadcast_has_one_copy_per_host_until_its_handle_or_executor_ends(create_pool):
    with create_pool() as pool:
        with create_pool() as other:
            kept = other.broadcast(np.ones(LENGTH))
            *_, first = other.submit(lambda: locate(kept)).result()
            assert not is_freed(first)
        model = pool.broadcast(np.ones(LENGTH))
        places = set(pool.map(partial(locate, model), range(12), chunksize=1))
        assert len(places) == len({host for host, *_ in places})
        (second,) = {name for *_, name in places}
        assert not is_freed(second)
        del model
        await_freeing(first, second)


def test_broadcast_tensor_stays_in_the_shared_copy():
    torch = pytest.importorskip("torch")
    stored = LocalValue(torch.arange(LENGTH))
    tensor = pickle.loads(pickled(stored, shared=[]))  # a node would take seconds to import torch
    assert find_file(tensor.numpy())[1].startswith("/memfd:dsm")
    assert tensor[-1] == LENGTH - 1


def test_large_initargs_are_shared_until_a_node_writes(hosts):
    script = {"__name__": "__main__", "model": None, "locate": locate}
    exec("def load(it):\n global model\n model = it\n it[0] += 1", script)
    exec("def use(_): return model[0], *locate(model)", script)
    settings = {"initializer": script["load"], "initargs": (np.zeros(LENGTH),)}
    with HostsExecutor(hosts.client, linger=0, nodes=2, **settings) as pool:
        places = set(pool.map(script["use"], range(12), chunksize=1))
        late = pool.map(script["use"], range(3), chunksize=1, buffersize=1)
    places.update(late)  # it submits chunks after the shutdown
    assert len(places) == len({host for _, host, *_ in places})
    ((first, name),) = {(first, name) for first, *_, name in places}
    assert first == 1
    await_freeing(name)


def test_broadcast_of_a_killed_submitter_is_freed(hosts):
    hosts.wait_for_all()
    program = f"""
import sys
sys.path += {[str(Path(__file__).parent), str(Path(__file__).parents[1])]}
import numpy as np
from dsm_native.scale import HostsExecutor
from test_broadcast import locate
{hosts.connection}
pool = HostsExecutor(client, linger=0, nodes=2)
model = pool.broadcast(np.ones({LENGTH}))
print(pool.submit(lambda: locate(model)).result()[2], flush=True)
import signal
signal.pause()
"""
    with HostsExecutor(hosts.client, linger=0, nodes=2) as pool:
        for name in pool.hosts:  # so that the clusters outlive the program
            pool.at(host=name).submit(int).result()
    with started(program) as submitter:
        name = submitter.stdout.readline().strip()
        assert name.startswith("/memfd:dsm-parcel")
        assert not is_freed(name)
        submitter.send_signal(signal.SIGKILL)
    await_freeing(name)


def test_plain_pickle_of_a_local_broadcast_contains_the_value():
    with dsm.Cluster(nodes=1) as cluster, cluster.executor() as pool:
        data = pickle.dumps(pool.broadcast(np.ones(LENGTH)))
    assert pickle.loads(data).sum() == LENGTH


COLLECTED_PARCELS = """
import gc, queue, sys, time, types
from dsm_native.scale._parcels import Parcel
deleted = queue.Queue()
board = types.SimpleNamespace(delete=deleted.put)
engine = types.SimpleNamespace(client=None, board=board, publish=lambda *_: None)
class Slow:
    def __del__(self): time.sleep(0.01)  # lets other threads run, as a future of Dask does
def read_frames():
    gc.enable()
    sys._current_frames()  # as Dask's profiler does
for threshold in range(1, 9):
    gc.collect()
    gc.disable()
    cycle = [Parcel(engine, [b""], None), Slow()]
    cycle.append(cycle)
    key = cycle[0].key
    del cycle
    gc.set_threshold(threshold)
    read_frames()
    gc.collect()
    assert deleted.get() == key
"""


def test_parcel_that_is_collected_while_a_profiler_reads_frames_is_withdrawn():
    command = [sys.executable, "-c", COLLECTED_PARCELS]
    subprocess.run(command, env=environment(), timeout=TIMEOUT_S, check=True)


def create_parcel(client, delete):
    board = SimpleNamespace(delete=delete)
    engine = SimpleNamespace(client=client, board=board, publish=lambda *_: None)
    return parcels.Parcel(engine, [b""], None)


def test_lost_client_delays_no_other_withdrawal_and_the_threads_end():
    before, has_returned, deleted = set(threading.enumerate()), threading.Event(), []
    lost, other = object(), object()
    create_parcel(lost, lambda _: has_returned.wait(TIMEOUT_S))
    key = create_parcel(other, deleted.append).key
    eventually(lambda: deleted == [key], "the withdrawal")
    threads = [one for one in {*threading.enumerate()} - before if one.name == "dsm parcels"]
    has_returned.set()
    eventually(lambda: threads and not any(one.is_alive() for one in threads), "the threads' exit")


def test_parcels_are_withdrawn_after_a_thread_has_failed_to_start(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    client, deleted = object(), []
    with monkeypatch.context() as patch:
        patch.setattr(parcels.Thread, "start", refuse)
        first = create_parcel(client, deleted.append).key
    second = create_parcel(client, deleted.append).key
    eventually(lambda: deleted == [first, second], "both withdrawals")
