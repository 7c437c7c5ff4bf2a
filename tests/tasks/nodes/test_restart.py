"""Restarting node processes on request."""

from __future__ import annotations

import os
import time

import pytest
from members import await_idle_nodes

import dsm_native as dsm


@pytest.fixture(params=["owned", "opened"])
def restarted(request, name):
    make = dsm.Cluster if request.param == "owned" else dsm.open
    with make(nodes=2, name=name) as cluster:
        yield cluster


def read_environment():
    import shop_prices  # edited by the test

    return shop_prices.PRICE, os.environ.get("SHOP"), os.getcwd()


def count(*pauses_s):
    """Count the starts. Each start pauses for the next of these durations, or for the last one."""
    time.sleep(pauses_s[min(dsm.current().default.add("begun"), len(pauses_s)) - 1])
    return dsm.current().default.add("ended")


def test_restarted_nodes_get_the_current_environment(restarted, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("SHOP", raising=False)
    module = tmp_path / "shop_prices.py"
    module.write_text("PRICE = 1")
    before = os.getcwd()
    assert restarted.submit(read_environment).result() == (1, None, before)
    module.write_text("PRICE = 1000")
    running = [restarted.submit(count, 0.3) for _ in range(4)]
    monkeypatch.setenv("SHOP", "open")
    monkeypatch.chdir(tmp_path)
    restarted.restart_nodes()
    for node in range(2):
        assert restarted.submit(read_environment, node=node).result() == (
            1000,
            "open",
            str(tmp_path),
        )
    assert sorted(future.result() for future in running) == [1, 2, 3, 4]
    assert (restarted["begun"], restarted.failures()) == (4, [])  # each ran once


def test_task_that_outlasts_the_timeout_runs_again(restarted):
    await_idle_nodes(restarted)  # a first task is slow, and its node could count as busy
    running = restarted.submit(count, 600, 0, retries=1)
    while restarted.default.get("begun") is None:
        time.sleep(0.005)
    restarted.restart_nodes(timeout=0.2)
    assert (running.result(), restarted["begun"]) == (1, 2)
    assert [failure.detected_by for failure in restarted.failures()] == ["parent"]


def test_a_node_does_not_wait_for_itself(restarted):
    with pytest.raises(dsm.UsageError, match="own node"):
        restarted.submit(lambda: dsm.current().restart_nodes()).result()
