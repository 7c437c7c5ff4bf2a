"""Freed memory returns to the system. tests/c/test_sim_decay_crash.c checks the timing."""

from __future__ import annotations

import pytest
from small_shm import MIB, run_in_small_shm

PRELUDE = """if True:
        import multiprocessing, os, time, warnings, dsm_native as dsm
        from dsm_native._tools.cli.service import stop
        warnings.simplefilter("ignore", DeprecationWarning)
        def used():
            info = os.statvfs("/dev/shm")
            return (info.f_blocks - info.f_bfree) * info.f_frsize
        def store_twice_and_delete(cluster):
            cluster["large"] = cluster["large"] = b"x" * (32 << 20)
            del cluster["large"]
        def await_return(empty, peak):
            assert peak - empty > 30 << 20
            while used() - empty > (peak - empty) / 20:
                time.sleep(0.05)
"""
CLUSTERS = {
    "opened": 'cluster = dsm.open("idle")',
    "owned": "cluster = dsm.Cluster(2)",
    "attached": 'first = dsm.open("idle", linger=600); cluster = dsm.attach("idle"); first.close()',
}


def run(script):
    assert run_in_small_shm(PRELUDE + script, 1024 * MIB, timeout=60) == ""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", CLUSTERS)
def test_memory_of_a_deleted_value_returns_after_its_view_is_dropped(kind):
    run(f"""
        {CLUSTERS[kind]}
        empty = used()
        cluster["large"] = b"v" * (16 << 20)
        view = cluster.default.view("large")
        store_twice_and_delete(cluster)
        peak = used()
        await_return(empty + len(view), peak)
        assert view == b"v" * len(view)
        del view
        await_return(empty, peak)
        assert cluster.check().clean
        cluster.close()
        if {kind == "attached"}:
            stop("idle")
    """)


def test_nodes_return_memory_while_no_client_is_attached():
    run("""
        with dsm.Cluster(2, name="idle", detach=True) as cluster:
            empty = used()
            store_twice_and_delete(cluster)
            peak = used()
        try:
            await_return(empty, peak)
        finally:
            stop("idle")
    """)


@pytest.mark.parametrize("linger", [None, 600])
def test_last_process_returns_memory_when_it_closes_and_drops_its_view(linger):
    run(f"""
        with dsm.open("idle", linger={linger}) as cluster:
            empty = used()
            cluster["large"] = b"v" * (16 << 20)
            view = cluster.default.view("large")
            store_twice_and_delete(cluster)
            peak = used()
        await_return(empty + len(view), peak)
        assert view == b"v" * len(view)
        del view
        await_return(empty, peak)
        stop("idle")
    """)


LEAVE_WITH_VIEW = """
        with dsm.open("idle", linger=600) as cluster:
            empty = used()
            cluster["large"] = bytes(32 << 20)
            view = cluster.default.view("large")
            del cluster["large"]
"""


def test_last_process_returns_memory_while_the_guard_has_the_file_lock():
    run(f"""
        import fcntl
        from dsm_native._base.lifetime import stale_segments, unit
        {LEAVE_WITH_VIEW}
        with open("/dev/shm/" + stale_segments.control_of("idle"), "r+b") as control:
            unit.file_lock(control.fileno(), unit.F_OFD_SETLKW, fcntl.F_WRLCK)
            del view
            retained = used() - empty
        stop("idle")
        assert retained < 4 << 20
    """)


def test_last_process_returns_the_memory_of_a_dead_childs_view():
    run(f"""
        {LEAVE_WITH_VIEW}
        os.waitpid(os.fork() or os._exit(0), 0)
        del view
        retained = used() - empty
        stop("idle")
        assert retained < 4 << 20
    """)


def test_memory_of_many_dropped_views_serves_the_next_put():
    script = """
        with dsm.open("views", nodes=1) as cluster:
            cluster.default.put_many(dict.fromkeys(range(5000), bytes(8000)))
            views = [cluster.default.view(key) for key in range(5000)]
            cluster.default.clear()
            del views
            cluster["large"] = bytes(35 << 20)
    """
    assert run_in_small_shm(PRELUDE + script) == ""


def test_memory_of_a_cleared_region_returns_beside_other_keys():
    run("""
        with dsm.Cluster(2, stripes=256) as cluster:
            kept = {number: number for number in range(1000)}
            cluster.default.put_many(kept)
            empty = used()
            cluster.region("small").put_many(dict.fromkeys(range(200_000), bytes(100)))
            peak = used()
            cluster.region("small").clear()
            await_return(empty, peak)
            assert dict(cluster.default) == kept and cluster.check().clean
    """)


def test_bounded_queue_of_frames_takes_bounded_memory():
    """Four frames wait, each side has one, and each node may pin two to compute checksums."""
    run("""
        frame = bytes(1080 * 1920 * 3)
        with dsm.Cluster(2) as cluster:
            frames, empty = cluster.queue("frames", maxsize=4), used()
            fork = multiprocessing.get_context("fork")
            producer = fork.Process(target=lambda: [frames.put(frame) for _ in range(150)])
            producer.start()
            peak = max(used() for _ in range(150) if frames.get() == frame)
            producer.join()
            assert peak - empty < 2 * 9 * len(frame)
    """)
