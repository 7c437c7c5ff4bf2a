"""The Ray adapter, against a stand-in for the module `ray`."""

from __future__ import annotations

import queue
import sys
from concurrent.futures import Future
from unittest import mock

import pytest

from dsm_native.scale._engines import RayEngine

LOSSES = ("WorkerCrashedError", "NodeDiedError", "OutOfMemoryError", "ObjectLostError")


@pytest.fixture
def ray(monkeypatch):
    module = mock.Mock()
    for name in LOSSES:
        setattr(module.exceptions, name, type(name, (Exception,), {}))
    monkeypatch.setitem(sys.modules, "ray.util.scheduling_strategies", module)
    return module


@pytest.fixture
def attempts(ray):
    """A queue of the futures of the calls that Ray receives."""
    received = queue.Queue()

    def remote(*_arguments):
        received.put(future := Future())
        return mock.Mock(future=lambda: future)

    ray.remote.return_value.return_value.options.return_value.remote = remote
    return received


def test_the_function_is_exported_once(ray):
    for retries in range(3):
        RayEngine(ray).submit((), retries, bytes)
    ray.remote.assert_called_once_with(num_cpus=1, max_retries=0)
    ray.remote.return_value.assert_called_once_with(bytes)


@pytest.mark.parametrize("loss", LOSSES)
def test_a_lost_call_restarts_as_often_as_retries_allows(ray, attempts, loss):
    error = getattr(ray.exceptions, loss)()
    future = RayEngine(ray).submit((), 2, bytes)
    for _ in range(3):
        attempts.get(timeout=60).set_exception(error)
    assert future.exception(60) is error
    assert attempts.empty()


def test_a_retry_can_succeed_and_other_errors_are_not_retried(ray, attempts):
    future = RayEngine(ray).submit((), 1, bytes)
    attempts.get().set_exception(ray.exceptions.OutOfMemoryError())
    attempts.get(timeout=60).set_result(b"done")
    assert future.result(60) == b"done"
    future = RayEngine(ray).submit((), 1, bytes)
    attempts.get().set_exception(MemoryError())
    assert isinstance(future.exception(60), MemoryError)


def test_a_cancelled_call_is_cancelled_in_ray_and_not_retried(ray, attempts):
    future = RayEngine(ray).submit((), 1, bytes)
    assert future.cancel()
    ray.cancel.assert_called_once()
    attempts.get().set_exception(ray.exceptions.WorkerCrashedError())
    assert attempts.empty()
