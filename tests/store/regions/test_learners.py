"""Members of a Raft region that follow its log and have no vote."""

from __future__ import annotations

import pytest
from processes import eventually

import dsm_native as dsm


@pytest.fixture(scope="module")
def cluster():
    with dsm.Cluster(nodes=3, stripes=16, faults=True, lock_timeout=60) as made:
        made.region("config", protocol="raft", learners=2)
        yield made


def test_learners_follow_and_make_no_majority(cluster):
    region = cluster.region("config")
    assert (region.members, region.voters) == ((0, 1, 2), (0,))
    region.at(2)["x"] = "before"
    cluster.links.partition([0], [1, 2])
    region.at(0)["x"] = "alone"
    with pytest.raises(dsm.UnreachableError):
        region.at(1).put("x", "learners", timeout=1)
    assert region.at(2).get("x", consistency="sequential") == "before"
    cluster.links.heal()
    cluster.links.cut(1, 2)  # with a cut link, replicas know only their members' messages
    region.at(1)["y"] = 1
    assert region.at(2).get_many("xy") == ["alone", 1]
    cluster.links.heal()


def test_invalid_learner_settings_are_refused(cluster):
    for name, protocol, learners in ("config", "raft", 1), ("new", "raft", 3), ("new", "paxos", 1):
        with pytest.raises(dsm.UsageError, match="learners"):
            cluster.region(name, protocol=protocol, learners=learners)
    with pytest.raises(dsm.UsageError, match="node 2 has no vote"):
        cluster.region("config").transfer(2)


def test_checkpoint_retains_learners(cluster, tmp_path):
    cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path) as again:
        assert again.region("config").voters == (0,)


def test_cut_off_learner_forgets_its_leader_and_returns_by_a_snapshot(cluster):
    region = cluster.region("config")

    def leader_of_learner():
        return region._member_views()[2][1]

    eventually(lambda: leader_of_learner() == 0, "the learner knows its leader")
    cluster.links.partition([0, 1], [2])
    for number in range(600):  # the leader compacts its log every 256 entries
        region.at(0)["x"] = number
    eventually(lambda: leader_of_learner() is None, "the learner forgets its leader")
    cluster.links.heal()
    cluster.links.cut(1, 2)  # with a cut link, replicas know only their members' messages
    assert region.at(2)["x"] == 599
    assert leader_of_learner() == 0
    cluster.links.heal()
