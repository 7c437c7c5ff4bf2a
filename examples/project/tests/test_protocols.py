"""Each replication protocol keeps its writes through a fault."""

import pytest

import dsm_native as dsm

CONSENSUS = ["raft", "paxos", "two_phase_commit"]


@pytest.mark.dsm_cluster(replication_factor=2)
def test_backup_serves_a_value_whose_primary_is_corrupt(dsm_cluster):
    orders = dsm_cluster.region("orders")
    orders["o-1"] = "paid"
    dsm_cluster.faults.corrupt_object(orders, "o-1")
    assert orders["o-1"] == "paid"


@pytest.mark.parametrize("protocol", CONSENSUS)
def test_only_the_majority_of_a_partition_can_write(dsm_cluster, protocol):
    config = dsm_cluster.region("config", protocol=protocol)
    dsm_cluster.links.partition([0], [1, 2])
    with pytest.raises(dsm.UnreachableError):
        config.at(0).put("color", "red", timeout=0.2)
    config.at(1)["color"] = "green"
    dsm_cluster.links.heal()
    assert config.at(0)["color"] == "green"


@pytest.mark.kill
@pytest.mark.parametrize("protocol", [*CONSENSUS, "sequencer:Sequencer"])
def test_decided_writes_survive_the_kill_of_the_leader(dsm_cluster, protocol):
    config = dsm_cluster.region("config", protocol=protocol)
    config.add("version")
    dsm_cluster.faults.kill(config.status().leader or 0)
    config.add("version")
    dsm_cluster.faults.wait_for_recovery()
    assert [config.at(node)["version"] for node in range(3)] == [2, 2, 2]
