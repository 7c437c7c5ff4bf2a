"""Detection and recovery. No test sleeps or polls: `wait_for_recovery` does the waiting."""

import os
import signal

import pytest

import dsm_native as dsm

pytestmark = pytest.mark.dsm_cluster(nodes=2, stripes=64)
ORDERS = {f"o-{number}": "paid" for number in range(100)}


@pytest.mark.kill
@pytest.mark.dsm_cluster(nodes=1, detection="fast")
def test_hung_node_is_detected_by_its_missing_heartbeats(dsm_cluster):
    pid = dsm_cluster.faults.pause(0)
    dsm_cluster.faults.wait_for_recovery()
    causes = {failure.pid: failure.detected_by for failure in dsm_cluster.failures()}
    assert causes[pid] == "heartbeat"


@pytest.mark.kill
@pytest.mark.parametrize(
    "dsm_cluster", [{"recovery": "takeover"}, {"recovery": "rebuild"}], indirect=True, ids=str
)
def test_killed_node_is_replaced_and_no_write_is_lost(dsm_cluster):
    orders = dsm_cluster.region("orders")
    orders.update(ORDERS)
    pid = dsm_cluster.faults.kill(1)
    assert dict(orders) == ORDERS  # also during the recovery
    dsm_cluster.faults.wait_for_recovery()
    assert [failure.pid for failure in dsm_cluster.failures()] == [pid]
    assert [node.state for node in dsm_cluster.nodes] == ["alive", "alive"]
    assert dict(orders) == ORDERS
    assert dsm_cluster.check().clean


@pytest.mark.kill
def test_parallel_map_survives_the_kill_of_a_worker(dsm_cluster):
    attempts = dsm_cluster.region("attempts")

    def square(number):
        if number == 50 and attempts.add(number) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return number * number

    squares = dsm_cluster.map(square, range(100), retries=1)
    assert squares == [number * number for number in range(100)]
    assert attempts[50] == 2


def test_checkpoint_restores_the_state_of_its_instant(dsm_cluster, tmp_path):
    orders = dsm_cluster.region("orders")
    orders.update(ORDERS)
    dsm_cluster.checkpoint(tmp_path)
    orders.clear()
    dsm_cluster.close()
    with dsm.restore(tmp_path, nodes=2) as restored:
        assert dict(restored.region("orders")) == ORDERS
