"""A write that ignores the read-only flag of a view stays in its process."""

from __future__ import annotations

import mmap
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
from forced_writes import add_at
from processes import run

import dsm_native as dsm
from dsm_native import mp

MIB = 1 << 20
WRAPPERS = {
    "array": (lambda array: array, lambda view: view),
    "bytes": (lambda array: array.tobytes(), np.frombuffer),
    "pickle": (lambda array: {"counts": array}, lambda view: view["counts"]),
    "frozen": (lambda array: dsm.freeze([array]), lambda view: view[0]),
}


def count_mappings(cluster_name):
    lines = Path("/proc/self/maps").read_text().splitlines()
    return sum(" rw-p " in line and cluster_name in line for line in lines)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("length", [10, 1000, 100_000])
def test_write_to_a_view_leaves_the_stored_value(shared, region, wrapper, length):
    wrap, unwrap = WRAPPERS[wrapper]
    for store in region, shared.cache("viewed"):
        store["counts"] = wrap(np.zeros(length))
        add_at(counts := unwrap(store.view("counts")), [0, -1], 5)
        assert counts[0] == 5
        assert not unwrap(store["counts"]).any()
        del counts
        for _ in range(4):  # one of these versions reuses the address of the first
            store["counts"] = wrap(np.ones(length))
            assert (unwrap(store.view("counts")) == 1).all()


def test_changed_view_of_a_frozen_container_is_not_corrupt(region):
    region["rows"] = dsm.freeze([np.full(1000, number) for number in range(50)])
    rows = region.view("rows")
    add_at(rows[7], np.arange(1000), 100)
    assert [row[-1] for row in rows][6:9] == [6, 107, 8]
    assert pickle.loads(pickle.dumps(rows))[7][0] == 107
    with mp.Pool(1) as pool:
        assert pool.apply(dsm.freeze, [rows])[7][0] == 7


def test_views_of_one_version_have_one_mapping_until_the_cluster_closes(name):
    with dsm.open(name) as cluster:
        for number in range(20):
            cluster["table"] = np.full(100_000, number)
            views = [cluster.default.view("table") for _ in range(3)]
            address = views[0].ctypes.data
            assert {view.ctypes.data for view in views} == {address}
            del views
            assert cluster.default.view("table").ctypes.data == address
        assert count_mappings(name) == 1
    assert count_mappings(name) == 0


def test_writes_to_dropped_views_do_not_accumulate(name):
    with dsm.open(name, replication_factor=1) as cluster:
        keys = range(8)  # enough for two checks of the private memory
        cluster.default.put_many(dict.fromkeys(keys, np.zeros(4 * MIB, "u1")))
        ballast = []
        for key in keys:
            add_at(cluster.default.view(key), np.arange(0, 4 * MIB, 4096), 1)
            ballast.append(os.urandom(1) * (20 * MIB))  # stands for the pages of a larger value
        assert count_mappings(name) < len(keys)


def test_views_and_frozen_values_do_not_count_toward_memory_limit(name):
    def read(frozen):
        view, own = dsm.current().default.view("table"), dsm.freeze(frozen)
        private = mmap.mmap(-1, 4 * MIB, mmap.MAP_PRIVATE)  # an allocator may reserve far more
        return float(view[-1] + own[-1]), len(private)

    def allocate(size):
        _view = dsm.current().default.view("table")
        return len(bytearray(size))

    with dsm.Cluster(1, name=name, replication_factor=1, stripes=64) as cluster:
        cluster["table"] = table = np.ones(2 * MIB)
        cluster.submit(read, dsm.freeze(np.ones(1))).result()  # imports count toward the limit
        with cluster.executor(memory_limit="8M") as limited:
            cluster["table"] = table
            for _ in range(2):
                assert limited.submit(read, dsm.freeze(table)).result() == (2, 4 * MIB)
            with pytest.raises(MemoryError):
                limited.submit(allocate, 100 * MIB).result()


@pytest.mark.needs(files=8192)
def test_child_without_a_slot_retains_its_views(name):
    ended = run(f"""
import os, resource, numpy as np, dsm_native as dsm
from dsm_native._native.cluster.handle import Handle
resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
with dsm.open({name!r}, nodes=1, stripes=64, segment_bytes="64m") as cluster:
    cluster["key"], others = np.ones(100_000), []
    try:
        while True:
            others.append(Handle.attach({name!r}))
    except dsm.LimitError:
        pass
    view, (done, notify) = cluster.default.view("key"), os.pipe()
    if not (child := os.fork()):
        os.read(done, 1)
        os._exit(not view.all())
    del view
    for _ in range(5):
        cluster["key"] = np.zeros(100_000)
    os.write(notify, b".")
    print(os.waitpid(child, 0)[1])
    others.clear()
""")
    assert (ended.stdout, ended.stderr) == ("0\n", "")
