"""The keys of a program cannot create an unbounded number of metric series."""

from dsm_native._cluster.dashboard import page
from dsm_native._store.health.metrics import exposition


def test_lock_labels_are_bounded_and_count_every_waiter(cluster):
    locks = [
        {"kind": "key lock", "name": f"{number}" + "x" * 999, "region": "r", "waiting": [1, 2]}
        for number in range(500)
    ]
    lines = exposition(cluster.stats() | {"locks": locks}).splitlines()
    series = [line for line in lines if line.startswith("dsm_lock_waiters")]
    assert len(series) == 21
    assert max(map(len, series)) < 200
    assert sum(int(line.split()[-1]) for line in series) == 1000


def test_locked_key_without_waiters_has_no_series(cluster):
    with cluster.default.lock("order 17"):
        stats = cluster.stats()
    assert [lock["name"] for lock in stats["locks"]] == ["'order 17'"]
    assert "order 17" not in exposition(stats)


def test_dashboard_shows_the_contended_lock_among_many(cluster):
    idle = {"kind": "key", "name": "x" * 999, "region": "r", "waiting": []}
    idle |= {"holder": None, "state": None}
    locks = [idle] * 500 + [idle | {"name": "contended", "waiting": [1]}]
    table = page._locks(cluster.stats() | {"locks": locks})
    assert "contended" in table
    assert "x" * 101 not in table
