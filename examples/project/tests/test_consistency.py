"""What each consistency level promises. `region.at(node)` is the region as that node sees it."""

import pytest

import dsm_native as dsm


def test_strong_read_on_any_node_returns_the_latest_write(dsm_cluster):
    stock = dsm_cluster.region("stock")
    for node in range(3):
        stock["tea"] = node
        assert dsm_cluster.submit(stock.get, "tea", node=node).result() == node


def test_sequential_writes_have_one_order_although_reads_may_be_stale(dsm_cluster):
    seats = dsm_cluster.region("seats", consistency="sequential")
    dsm_cluster.links.partition([0, 1], [2])
    seats.at(0).put("4A", "ann", if_version=0)
    with pytest.raises(dsm.VersionConflictError):
        seats.at(1).put("4A", "bob", if_version=0)
    assert seats.at(2).get("4A") is None
    dsm_cluster.links.heal()
    assert seats.at(2).get("4A", consistency="strong") == "ann"


def test_causal_session_never_shows_an_answer_without_its_question(dsm_cluster):
    dsm_cluster.region("feed", consistency="causal")
    dsm_cluster.links.delay(0, 2, ms=100)  # the question takes the slow link
    with dsm_cluster.session(home=0) as ann:
        ann.region("feed")["question"] = "lunch?"
    with dsm_cluster.session(home=1, after=ann.token()) as bob:
        bob.region("feed")["answer"] = "yes"
    reader = dsm_cluster.region("feed").at(2)
    reader.wait("answer", newer_than=0, timeout=30)
    assert reader["question"] == "lunch?"


def test_eventual_replicas_accept_writes_in_a_partition_and_converge(dsm_cluster):
    likes = dsm_cluster.region("likes", consistency="eventual")
    dsm_cluster.links.partition([0, 1], [2])
    assert (likes.at(0).add("post", 1), likes.at(2).add("post", 2)) == (1, 2)
    dsm_cluster.links.heal()
    assert [likes.at(node).get("post", consistency="strong") for node in range(3)] == [3, 3, 3]
