"""A host gets a frozen container once, a large value in pieces, and the current code."""

from __future__ import annotations

import gc
import importlib
import os
import sys
import tracemalloc
from functools import partial
from itertools import repeat

import numpy as np
import pytest
from processes import fresh_name
from test_broadcast import await_freeing, find_file

import dsm_native as dsm
from dsm_native._tasks.shipping.packing import cut_pieces, pack
from dsm_native.scale import HostsExecutor, HostsPool
from dsm_native.scale._code_changes import follow_code_changes

create_executor = partial(HostsExecutor, linger=0, nodes=2)


def name_file(table, _item=None):
    return find_file(table["array"])[1]


def read_rate(module, _item=None):
    return importlib.import_module(module).RATE, os.getpid()


def require_dask(hosts):
    if not hasattr(hosts.client, "upload_file"):
        pytest.skip("the test uses Dask's client")


def test_frozen_table_is_one_parcel_in_every_form_of_call(hosts):
    table = dsm.freeze({"array": np.ones(200_000)})
    with create_executor(hosts.client) as pool:
        names = {pool.submit(name_file, table).result() for _ in range(2)}
        names.update(pool.map(name_file, repeat(table), range(3)))
        names.update(pool.map(partial(name_file, table), range(3)))
        names.add(pool.submit(lambda nested=(table,): name_file(*nested)).result())
        (name,) = names
        assert name.startswith("/memfd:dsm-parcel")
        del table
        await_freeing(name)


def test_only_a_large_part_of_a_frozen_file_is_a_parcel(hosts, tmp_path):
    parts = [{"array": np.ones(length)} for length in (10, 200_000, 200_001)]
    table = dsm.open_frozen(tmp_path / "table", build=lambda: parts)
    small = table[0]
    with create_executor(hosts.client) as pool:
        assert pool.submit(len, table[1:]).result() == 2
        assert "parcel" not in str(pool.submit(lambda: find_file(small["array"])).result())
        first, second, again = (pool.submit(name_file, table[at]).result() for at in (1, 2, 1))
        assert first == again != second
    await_freeing(first, second)


def test_medium_frozen_part_becomes_a_parcel_at_its_second_use(hosts):
    part = dsm.freeze([{"array": np.ones(12_000)}])[0]
    with create_executor(hosts.client) as pool:
        files = list(pool.map(lambda it: str(find_file(it["array"])), [part] * 12))
    assert ["parcel" in file for file in files] == [False] + [True] * 11


def read_price_after_collection(table):
    gc.collect()
    return table[0].price


@pytest.mark.sampled(2)
@pytest.mark.parametrize("create", [create_executor, partial(HostsPool, linger=0, nodes=2)])
@pytest.mark.parametrize("size", [1, 1 << 21])
def test_frozen_table_brings_the_classes_of_the_script(hosts, monkeypatch, size, create):
    kind = type("Product", (), {"__module__": "__main__", "price": 7})
    monkeypatch.setattr(sys.modules["__main__"], "Product", kind, raising=False)
    table = dsm.freeze([kind(), bytes(size)])
    with create(hosts.client) as pool:
        assert list(pool.map(read_price_after_collection, [table] * 4)) == [7] * 4


@pytest.mark.parametrize("piece_bytes", [1, 64, 100, 4096])
def test_pieces_add_up_to_the_packed_value(piece_bytes):
    parts = [os.urandom(size) for size in (5, 0, 64, 1000)]
    pieces = [b"".join(piece) for piece in cut_pieces(parts, piece_bytes)]
    assert b"".join(pieces) == pack(parts).tobytes()
    assert all(len(piece) == piece_bytes for piece in pieces[:-1])


def test_large_argument_is_a_writable_view_of_the_hosts_copy(hosts):
    def check(array):
        array[0] = 0
        return np.array_equal(array, np.arange(9_000_000)), find_file(array)[1]

    with create_executor(hosts.client) as pool:
        is_intact, name = pool.submit(check, np.arange(9_000_000)).result()
        assert is_intact
        assert name.startswith("/memfd:dsm-parcel")
    await_freeing(name)


def test_dask_worker_holds_only_pieces_of_a_large_value(hosts):
    require_dask(hosts)
    array, text = np.ones(1 << 23), "x" * (1 << 26)
    with create_executor(hosts.client) as pool, HostsPool(hosts.client, linger=0, nodes=2) as other:
        host = pool.at(host=hosts.names[0])
        for name in hosts.names:
            pool.at(host=name).submit(int).result()
        hosts.client.run(lambda: tracemalloc.start())  # noqa: PLW0108 - Dask needs a signature
        assert host.submit(len, pool.broadcast(array)).result() == len(array)
        assert list(pool.map(len, [text])) == other.map(len, [text]) == [len(text)]
        peaks = hosts.client.run(lambda: (tracemalloc.get_traced_memory()[1], tracemalloc.stop()))
    assert max(peak for peak, _ in peaks.values()) < 0.4 * array.nbytes


def test_upload_restarts_the_nodes_only_for_edited_code(hosts, tmp_path):
    require_dask(hosts)

    def upload_and_read(pool, rate):
        (tmp_path / "uploaded_rates.py").write_text(f"RATE = {rate}")
        hosts.client.upload_file(str(tmp_path / "uploaded_rates.py"))
        results = set(pool.map(partial(read_rate, "uploaded_rates"), range(8)))
        assert {found for found, _ in results} == {rate}
        return {pid for _, pid in results}

    with create_executor(hosts.client) as pool, pool.executor() as later:
        upload_and_read(pool, 1)
        pids = upload_and_read(pool, 2)
        upload_and_read(later, 2)
        assert all(os.path.exists(f"/proc/{pid}") for pid in pids)


def test_single_call_after_each_upload_runs_the_new_code(hosts, tmp_path):
    require_dask(hosts)
    with create_executor(hosts.client) as pool:
        host = pool.at(host=hosts.names[0])
        for rate in range(3):
            (tmp_path / "single_rates.py").write_text(f"RATE = {rate}")
            hosts.client.upload_file(str(tmp_path / "single_rates.py"))
            assert host.submit(read_rate, "single_rates").result()[0] == rate


def test_new_executor_runs_a_module_that_was_edited_on_the_host(hosts, tmp_path):
    module = "".join(filter(str.isalnum, f"rates{fresh_name()}"))

    def read(_):
        sys.path.append(str(tmp_path))
        return read_rate(module)[0]

    for rate in (7, 19):
        (tmp_path / f"{module}.py").write_text(f"RATE = {rate}")
        with create_executor(hosts.client) as pool:
            assert set(pool.map(read, range(8))) == {rate}


def test_node_that_cannot_restart_refuses_a_task_after_an_edit(name, tmp_path):
    def read():
        sys.path.append(str(tmp_path))
        return importlib.import_module("fixed_rates").RATE

    with dsm.Cluster(nodes=1, name=name, recovery="none") as cluster:
        (tmp_path / "fixed_rates.py").write_text("RATE = 7")
        assert cluster.submit(read).result() == 7
        (tmp_path / "fixed_rates.py").write_text("RATE = 19")
        follow_code_changes(os.urandom(16))  # as a worker does for a new executor
        with pytest.raises(dsm.CodeMismatchError, match="has changed"):
            cluster.submit(read).result()
