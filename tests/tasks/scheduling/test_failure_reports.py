"""A lost task is not repeated by default. Errors name the item and the worker's stack."""

from __future__ import annotations

import ctypes
import json
import os
import resource
import sys
import time

import pytest
from processes import TIMEOUT_S

import dsm_native as dsm


def count_and_die(key):
    dsm.current().default.add(key)
    os._exit(3)


def decode_header(kind):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    return ctypes.string_at(0) if kind == "crash" else time.sleep(600)


@pytest.mark.parametrize(
    "call",
    [
        lambda cluster, key: cluster.submit(count_and_die, key).result(),
        lambda cluster, key: cluster.map(count_and_die, [key]),
        lambda cluster, key: cluster.executor().submit(count_and_die, key).result(),
        lambda cluster, key: cluster.executor(detach=True).submit(count_and_die, key).result(),
    ],
)
def test_lost_task_starts_once_by_default(single, name, call):
    with pytest.raises(dsm.WorkerLostError, match=r"status 3.*pass retries="):
        call(single, name)
    assert single[name] == 1


def test_each_retry_is_logged(single, name, caplog):
    with pytest.raises(dsm.WorkerLostError, match="lost 3 times"):
        single.map(count_and_die, [name], retries=2)
    assert caplog.text.count("status 3), and runs again") == 2


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("kind", "timeout"), [("crash", TIMEOUT_S), ("hang", 0.3)])
def test_crash_and_timeout_include_the_stack(single, kind, timeout, is_nested):
    def convert(cluster):
        return cluster.submit(decode_header, kind, task_timeout=timeout).exception()

    error = single.submit(convert, single).result() if is_nested else convert(single)
    assert isinstance(error, dsm.TaskTimeoutError if kind == "hang" else dsm.WorkerLostError)
    assert "in decode_header\n    return ctypes" in str(error)
    assert "runner.py" not in str(error)


def test_exception_of_a_map_names_its_item(single):
    items = ["1"] * 637 + ["{", "2", "x" * 100_000]
    with pytest.raises(json.JSONDecodeError, match="item 637 of"):
        single.map(json.loads, items)
    with pytest.raises(json.JSONDecodeError, match="item 637 of"):
        list(single.executor().map(json.loads, items, chunksize=100))
    assert "item 639 of" in single.map(json.loads, items, return_exceptions=True)[-1].__notes__[0]
    assert not hasattr(single.submit(sys.exit, 1).exception(), "__notes__")
