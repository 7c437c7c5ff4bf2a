"""A pickle that no process loads leaves none of the descriptors that it has exported."""

from __future__ import annotations

import gc
import pickle
import signal
import socket
import threading
from functools import partial
from multiprocessing import resource_sharer

import numpy as np
import pytest
from processes import TIMEOUT_S, eventually, run

from dsm_native import UsageError, mp
from dsm_native._tasks.shipping.pickling import pickled

FORK = mp.get_context("fork")
UNPICKLABLE = pickle.PicklingError, TypeError, AttributeError

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


def count_exports(*_arguments):
    gc.collect()
    return len(resource_sharer._resource_sharer._cache)


def greet(end, create_text):
    with end:
        return end.send(create_text())


def return_unsendable():
    with socket.socket(socket.AF_UNIX) as end:
        return end.dup(), threading.Lock()


@pytest.fixture
def ends():
    before, (first, second) = count_exports(), socket.socketpair()
    with first, second:
        yield first, second
    try:
        eventually(lambda: count_exports() == before, "no export is left")
    finally:
        resource_sharer.stop(TIMEOUT_S)


@pytest.mark.parametrize("how", ["apply", "starmap", "imap", "submit"])
def test_descriptor_before_a_lambda_is_exported_once(ends, how):
    item = ends[0], lambda: b"x"
    with FORK.ProcessPoolExecutor(1) if how == "submit" else FORK.Pool(1) as pool:
        if how == "apply":
            pool.apply(greet, item)
        elif how == "starmap":
            pool.starmap(greet, [item])
        elif how == "imap":
            list(pool.imap(lambda pair: greet(*pair), iter([item])))
        else:
            pool.submit(greet, *item).result()
    assert ends[1].recv(9) == b"x"


@pytest.mark.parametrize("how", ["argument", "callable", "queue", "pipe"])
def test_pickle_that_fails_exports_nothing(ends, how):
    item = ends[0], threading.Lock()
    with FORK.Pool(1) as pool, pytest.raises(UNPICKLABLE):
        {
            "argument": lambda: pool.apply(len, (item,)),
            "callable": lambda: pool.map(partial(count_exports, item), range(3)),
            "queue": lambda: mp.Queue().put(item),
            "pipe": lambda: mp.Pipe()[0].send(item),
        }[how]()


def test_pickle_for_a_node_that_fails_exports_nothing(ends):
    function = eval("lambda: (end, lock)", {"end": ends[0], "lock": threading.Lock()})
    for value in (ends[0], threading.Lock()), function:
        with pytest.raises(TypeError, match="lock"):
            pickled(value)


class Greeter:
    def __init__(self, *_arguments):
        pass

    def wait(self, gate):
        gate.wait()

    def greet(self, end, *_rest):
        return greet(end, lambda: b"x")


def test_task_that_never_loads_its_arguments_exports_nothing(ends, shared):
    end, lock = ends[0], threading.Lock()
    assert shared.submit(count_exports, Unloadable(), end).exception()
    assert shared.submit(count_exports, end, shared.submit(int, "no number")).exception()
    with pytest.raises(TypeError, match="lock"):
        list(shared.map(count_exports, [end, lock]))
    with pytest.raises(TypeError, match="lock"):
        shared.submit(partial(count_exports, end), lock)


def test_task_whose_arguments_are_pickled_twice_gets_its_descriptor(ends, shared):
    table = np.ones(10**6)
    assert shared.submit(Greeter().greet, ends[0], table, [table]).result() == 1
    assert ends[1].recv(9) == b"x"


def test_refused_actor_and_canceled_call_export_nothing(ends, shared, label):
    actor, gate = shared.actor(Greeter, [1], name=label), shared.event(label)
    with pytest.raises(UsageError):
        shared.actor(Greeter, [ends[0]], name=label)
    actor.wait(gate)
    assert actor.greet(ends[0]).cancel()
    gate.set()
    assert actor.greet(ends[0]).result() == 1
    assert ends[1].recv(9) == b"x"
    shared.stop_actor(actor)


def test_result_that_fails_exports_nothing():
    with FORK.Pool(1) as pool:
        with pytest.raises(Exception, match="lock"):
            pool.apply(return_unsendable)
        assert pool.apply(count_exports) == 0


def test_call_that_is_not_loaded_exports_nothing(ends):
    with FORK.Pool(1) as pool:
        with pytest.raises(Exception, match="not a number"):
            pool.apply(len, ((Unloadable(), ends[0]),))
        assert pool.map(partial(count_exports, ends[0]), []) == []
        pool.apply_async(signal.pause)
        pool.apply_async(len, ([ends[0]],))
        pool.terminate()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["file_descriptor", "file_system"])
def test_tensor_before_a_lambda_is_freed(strategy):
    pytest.importorskip("torch")
    program = """
import gc, glob, os, sys, torch, torch.multiprocessing
from multiprocessing.resource_sharer import _resource_sharer as sharer
from dsm_native import UsageError, mp
torch.multiprocessing.set_sharing_strategy(sys.argv[1])
def train(weights, schedule):
    return weights.sum().item() * schedule()
with mp.get_context("fork").Pool(1) as pool:
    print(pool.starmap(train, [(torch.ones(3), lambda: 2) for _ in range(3)], 1))
    pool.close(), pool.join()
gc.collect()
print(len(sharer._cache), glob.glob(f"/dev/shm/torch_{os.getpid()}_*"))
"""
    assert run(program, strategy).stdout == "[6.0, 6.0, 6.0]\n0 []\n"
