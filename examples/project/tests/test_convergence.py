"""Clocks order the writes of replicas, and anti-entropy repairs those that a replica has missed."""


def test_vector_clocks_show_which_writes_were_concurrent(dsm_cluster):
    carts = dsm_cluster.region("carts", consistency="eventual", conflict="first_write_wins")
    dsm_cluster.links.partition([0, 1], [2])
    carts.at(0)["ann"] = "bread"
    carts.at(2)["ann"] = "milk"
    dsm_cluster.links.heal()
    carts.catch_up()
    bread, milk = carts.siblings("ann")
    assert bread.vector_clock.concurrent_with(milk.vector_clock)
    assert milk.vector_clock < carts.vector_clock


def test_hybrid_logical_clock_orders_writes_at_different_nodes(dsm_cluster):
    feed = dsm_cluster.region("feed", consistency="causal")
    first, second = feed.at(0).put("a", 1), feed.at(2).put("b", 2)
    assert first < second <= dsm_cluster.clock.now()


def test_anti_entropy_repairs_only_the_missed_keys(dsm_cluster):
    likes = dsm_cluster.region("likes", consistency="eventual", anti_entropy_interval=None)
    dsm_cluster.faults.drop_updates(likes, node=2, count=10)
    for post in range(100):
        likes.at(0).add(post)
    for node in (1, 2):
        likes.at(node).catch_up()
    assert len(likes.at(2)) == 90
    assert likes.anti_entropy().keys_repaired == 10
    assert len(likes.at(2)) == 100
