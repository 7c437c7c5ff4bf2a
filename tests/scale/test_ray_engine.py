"""The Ray adapter, against a stand-in for the module `ray`."""

from __future__ import annotations

import sys
from unittest import mock

import pytest

from dsm_native.scale.engines import RayEngine

LOSSES = ("WorkerCrashedError", "NodeDiedError", "OutOfMemoryError")


@pytest.fixture
def ray(monkeypatch):
    module = mock.Mock()
    for name in LOSSES:
        setattr(module.exceptions, name, type(name, (Exception,), {}))
    monkeypatch.setitem(sys.modules, "ray.util.scheduling_strategies", module)
    return module


def test_the_function_is_exported_once(ray):
    engine = RayEngine(ray)
    for retries in range(3):
        engine.submit(None, retries, bytes)
    ray.remote.return_value.assert_called_once_with(bytes)
    options = ray.remote.return_value.return_value.options
    assert [call.kwargs["max_retries"] for call in options.call_args_list] == [0, 1, 2]


def test_a_worker_killed_for_memory_is_lost(ray):
    engine = RayEngine(ray)
    assert all(engine.is_loss(getattr(ray.exceptions, name)()) for name in LOSSES)
    assert not engine.is_loss(MemoryError())
