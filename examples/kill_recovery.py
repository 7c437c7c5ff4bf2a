"""Kill-recovery tests with the `dsm_cluster` fixture. Run: pytest examples/kill_recovery.py"""

import pytest


def test_a_write_survives_the_kill_of_its_primary(dsm_cluster):
    orders = dsm_cluster.region("orders")
    orders["o-1"] = {"state": "paid"}
    dsm_cluster.faults.kill(orders.nodes_for("o-1")[0])
    assert orders["o-1"] == {"state": "paid"}


def test_a_killed_node_is_replaced(dsm_cluster):
    pid = dsm_cluster.faults.kill(1)
    dsm_cluster.faults.wait_for_recovery()
    assert [failure.pid for failure in dsm_cluster.failures()] == [pid]
    assert [node.state for node in dsm_cluster.nodes] == ["alive"] * 3


@pytest.mark.dsm_cluster(nodes=1)
def test_tasks_run_after_the_only_node_was_killed(dsm_cluster):
    dsm_cluster.faults.kill(0)
    assert dsm_cluster.submit(pow, 2, 10).result() == 1024


if __name__ == "__main__":
    raise SystemExit(pytest.main([__file__, "-q", "-p", "no:cacheprovider"]))
