"""A write to a shared array arrives and `share` retains each value, or the call raises."""

from __future__ import annotations

import ctypes
import multiprocessing
import operator
import pickle
import subprocess
import sys
from collections import UserDict, deque

import numpy as np
import pytest
import share_calls as calls
from cluster_pools import cluster_pool
from processes import environment, run

import dsm_native as dsm
from dsm_native import mp
from dsm_native._tasks.shipping.pickling import pickle_for_host


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_task_writes_to_scattered_rows_of_a_frame(create):
    pandas = pytest.importorskip("pandas")
    with create(1) as pool:
        for dtype in "f8", "M8[ns]", "m8[ns]":
            values = dsm.share(np.arange(16).reshape(2, 8).T.astype(dtype))
            frame = pandas.DataFrame(values, copy=False)
            pool.map(calls.copy_first_row, [frame.iloc[:2], frame.iloc[2:6:2], frame[0].iloc[5::2]])
            assert values[:, 0].astype(int).tolist() == [0, 0, 2, 3, 2, 5, 6, 5]
            with pytest.raises(dsm.UsageError, match="another host"):
                pickle_for_host(frame.iloc[:2])


@pytest.mark.long
@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_task_writes_to_subclasses_of_tensors(create):
    torch = pytest.importorskip("torch")
    with create(1) as pool:
        array = dsm.zeros(3, complex)
        tensor = torch.from_numpy(array)
        parameter = torch.nn.Parameter(tensor[:1])
        parameter.label = "bias"
        seen = pool.map(calls.add_to_tensor, [parameter, tensor[1:].conj()])
        assert seen == [("Parameter", True, {"label": "bias"}), ("Tensor", False, {})]
        assert array.tolist() == [1, 1, 1]
        pool.apply(repr, ([torch.nn.UninitializedParameter(), torch.empty(1, device="meta")],))


@pytest.mark.long
def test_returned_tensor_stays_on_its_shared_array():
    torch = pytest.importorskip("torch")
    array = dsm.zeros((3, 2))
    with mp.Pool(1, calls.adopt_tensor, [torch.from_numpy(array)]) as pool:
        wraps = torch.as_tensor, torch.nn.Parameter, torch.as_tensor
        rows = pool.starmap(calls.fill_and_return_row, enumerate(wraps), 1)
    assert array.tolist() == [row.tolist() for row in rows] == [[1, 1], [2, 2], [3, 3]]
    assert {row.untyped_storage().nbytes() for row in rows} == {array[0].nbytes}
    assert (type(rows[1]), rows[1].requires_grad) == (torch.nn.Parameter, True)


@pytest.mark.long
def test_returned_windows_are_no_larger_than_their_shared_array():
    torch = pytest.importorskip("torch")
    tensor = torch.from_numpy(dsm.share(np.arange(100)))
    with mp.Pool(1) as pool:
        windows = pool.apply(operator.methodcaller("unfold", 0, 50, 1), [tensor])
    assert windows.equal(tensor.unfold(0, 50, 1))
    assert windows.untyped_storage().nbytes() == tensor.nbytes


@pytest.mark.long
def test_returned_row_of_a_frozen_tensor_holds_no_other_row():
    torch = pytest.importorskip("torch")
    table = dsm.freeze(torch.from_numpy(np.ones((10_000, 2))))
    with mp.Pool(1) as pool:
        row = pool.apply(operator.getitem, (table, 1))
    assert (row.tolist(), row.untyped_storage().nbytes()) == ([1, 1], 16)


@pytest.mark.long
@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_empty_slice_leaves_its_tensor_on_the_shared_array(create):
    torch = pytest.importorskip("torch")
    tensor = torch.from_numpy(array := dsm.zeros(2))
    with create(1) as pool:
        for _ in range(2):
            pool.map(calls.add_to_tensor, tensor.tensor_split(3))
    assert array.tolist() == [2, 2]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")
@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_call_refuses_a_tensor_whose_writes_would_be_lost(create, nodeless):
    torch = pytest.importorskip("torch")
    shared, weight = torch.from_numpy(dsm.zeros(2)), torch.nn.Parameter(torch.zeros(2).double())
    with create(1) as pool:
        for gradient in None, shared.clone(), shared.to_sparse():
            weight.grad = gradient
            assert pool.apply(getattr, (weight, "grad")) is None
        weight.grad = shared
        for value, cause in [
            (weight, "grad"),
            (torch.from_numpy(dsm.zeros(2, complex)).conj().imag, "negated"),
            (shared.untyped_storage(), "UntypedStorage"),
            (shared.storage(), "TypedStorage"),
            (torch.from_dlpack(nodeless.array("named", 2)), "array 'named'"),
        ]:
            with pytest.raises(dsm.UsageError, match=cause):
                pool.apply(id, [value])


@pytest.mark.long
def test_tensor_is_not_moved_out_of_its_shared_array():
    pytest.importorskip("torch")
    ended = run("""
import concurrent.futures, pytest, torch, dsm_native as dsm, dsm_native.mp as mp
from dsm_native._native.values import messages
tensor = torch.from_numpy(array := dsm.zeros(1))
with concurrent.futures.ProcessPoolExecutor(1) as pool:
    for send in messages.dumps, mp.Pipe()[0].send, lambda it: pool.submit(len, it).result():
        with pytest.raises(dsm.UsageError, match="clone"):
            send(tensor)
    assert pool.submit(len, tensor.clone()).result() == 1
tensor += 1
assert array[0] == 1
""")
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_call_refuses_a_ctypes_object_on_a_shared_array(create):
    with create(1) as pool:
        for call in pool.apply, pool.map:
            call(bool, [ctypes.c_double()])
            with pytest.raises(dsm.UsageError, match="c_double"):
                call(bool, [ctypes.c_double.from_buffer(dsm.zeros(1))])


@pytest.mark.long
def test_share_and_freeze_add_no_finder_and_patch_nothing_in_pytorch():
    pytest.importorskip("torch")
    ended = run("""
import sys, dsm_native as dsm
finders = sys.meta_path.copy()
dsm.zeros(1), dsm.freeze([*range(10_000)])
assert sys.meta_path == finders
import torch
dsm.freeze(torch.ones(1))
methods = vars(torch.UntypedStorage).values()
homes = [getattr(method, "__globals__", {}).get("__name__") for method in methods]
assert "torch.storage" in homes and "dsm_native" not in str(homes), homes
""")
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize("length", [2, 100_000])
def test_call_refuses_a_pickle_buffer_on_a_writable_shared_array(length):
    shared = dsm.zeros(length)
    read_only = shared.view()
    read_only.flags.writeable = False
    with cluster_pool(1) as pool:
        for call in pool.apply, pool.map:
            for array in shared.copy(), dsm.freeze(shared.copy()), read_only, shared[:0]:
                call(len, [pickle.PickleBuffer(array)])
            with pytest.raises(dsm.UsageError, match="PickleBuffer"):
                call(len, [pickle.PickleBuffer(shared)])


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_task_writes_to_an_arrow_buffer(create):
    pyarrow = pytest.importorskip("pyarrow")
    shared = dsm.zeros(2, "u1")
    with create(1) as pool:
        pool.map(calls.add_to_buffer, [pyarrow.py_buffer(shared[1:])])
        assert pool.apply(operator.methodcaller("tolist"), [pyarrow.array(shared)]) == [0, 1]
    assert shared.tolist() == [0, 1]


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
@pytest.mark.parametrize("length", [2, 100_000])
def test_task_gets_the_raw_memory_of_a_named_array_read_only(create, length, nodeless):
    raw = np.asarray(nodeless.array("named", length))
    with create(1) as pool:
        for call in pool.apply, pool.map:
            call(np.sum, [raw])
            with pytest.raises(ValueError, match="read-only"):
                call(calls.add, [raw])


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_task_gets_a_write_block_read_only(create, nodeless):
    array = nodeless.array("named", 2)
    with create(1) as pool:
        for length in 2, 100_000:
            array.resize(length)
            with array.writing() as block, pytest.raises(ValueError, match="read-only"):
                pool.apply(calls.add, [block])


def test_spawned_initializer_writes_to_a_shared_array_although_scipy_is_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "scipy.stats", sys.modules.get("scipy.stats", sys))
    with mp.get_context("spawn").Pool(1, calls.add, [array := dsm.zeros(3)]) as pool:
        pool.apply(int)
    assert array.all()


def test_standard_pool_gets_read_only_copies():
    grid, records = dsm.zeros((3, 10_000)), dsm.zeros(2, [("x", "i4")])
    with multiprocessing.get_context("fork").Pool(1) as pool:
        for view in grid, grid[0, :2], grid[:, 0], np.ma.array(grid), records.view(np.recarray):
            assert pool.apply(np.shape, [view]) == view.shape
            with pytest.raises(ValueError, match="read-only"):
                pool.apply(operator.setitem, (view, ..., 1))
        with pytest.raises(ValueError, match="read-only"):
            pool.apply(calls.set_field, [records[0]])
        pool.apply(calls.add, [grid.copy()])
    assert grid.flags.writeable


@pytest.mark.parametrize("start", ["run()", "start(), process.join()"], ids=["creator", "receiver"])
def test_masked_view_is_read_only_although_numpy_imports_its_class_late(start):
    sender = """if True:
        import multiprocessing, operator, numpy
        view = numpy.ma.MaskedArray(array)
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(operator.setitem, (view, ..., 1))
    """
    source = f"""if True:
        import multiprocessing, dsm_native
        arguments = {sender!r}, dict(array=dsm_native.zeros(3))
        process = multiprocessing.get_context("spawn").Process(target=exec, args=arguments)
        process.{start}
    """
    ran = subprocess.run(
        [sys.executable, "-c", source], capture_output=True, text=True, env=environment()
    )
    assert ran.stderr.endswith("is read-only\n")


@pytest.mark.parametrize("length", [2, 100_000])
def test_queues_and_pipes_send_read_only_copies_and_results_are_writable(length):
    shared, queue, (reader, writer) = dsm.zeros(length), mp.Queue(), mp.Pipe()
    for array in shared, shared.copy():
        queue.put([array])
        writer.send([array[:100]])
        for (received,) in queue.get(), reader.recv():
            assert received.flags.writeable == (array is not shared)
    with mp.Pool(1) as pool:
        assert pool.apply(np.asarray, [shared]).flags.writeable


@pytest.mark.parametrize(
    "call",
    [
        "with mp.Pool(1) as pool: pool.apply(len, args)",
        "(child := mp.get_context('spawn').Process(target=len, args=args)).start(); child.join()",
    ],
)
def test_mp_refuses_a_pickle_buffer_with_the_protocol_of_python_3_14(call):
    ended = run(f"""
import pickle
pickle.DEFAULT_PROTOCOL = 5
import dsm_native as dsm, dsm_native.mp as mp
args = [pickle.PickleBuffer(dsm.zeros(1))]
{call}
""")
    assert "UsageError: cannot pass a PickleBuffer" in ended.stderr


def test_errors_for_containers_name_the_alternative():
    pandas, sparse = map(pytest.importorskip, ("pandas", "scipy.sparse"))
    for value, cause in [
        (sparse.eye(3, format="csr"), "sparse"),
        ({"weights": np.ones(3)}, "not an array"),
        (pandas.DataFrame({"city": ["Bern"]}), "text"),
        (pandas.Series(["Bern"]), "text"),
    ]:
        with pytest.raises(dsm.UsageError, match=rf"{cause}.*region\.view"):
            dsm.share(value)


def test_only_a_lossy_conversion_is_refused():
    pandas, pyarrow, polars = map(pytest.importorskip, ("pandas", "pyarrow", "polars"))
    for value in [1, 0.5, 1e300, np.inf, np.nan], ["a", "bc"], [], pandas.Series([1]), 3:
        dsm.share(value)
    dsm.share(pyarrow.array([0.5]).dictionary_encode())
    dsm.share(deque([np.eye(2), [[1, 2], range(2)]]))
    dsm.share(pandas.DataFrame(np.eye(2)))
    columns = {"id": [2**60 + 1], "price": [0.5]}
    for value, loss in [
        (pandas.DataFrame(columns), "columns"),
        (pandas.DataFrame([[2**60 + 1, 0.5]]), "columns"),
        (pandas.DataFrame({"price": [0.5]}), "labels"),
        (pandas.Series([0.5], ["tea"]), "index"),
        (pyarrow.table(columns), "columns"),
        (pyarrow.array([1, None]), "NaN"),
        ([2**60 + 1, 0.5], "rounds"),
        ([1, "a"], "text"),
        ([np.ma.array([1], mask=True)], "masks"),
        (([np.ma.array([1], mask=True)],), "masks"),
        ([pandas.DataFrame(columns)], "columns"),
        (UserDict(columns), "keys"),  # like the result of `np.load` for an archive
        (deque([2**60 + 1, 1j]), "rounds"),
        (pandas.Categorical([1, None]), "NaN"),
        (pyarrow.array([1, None]).dictionary_encode(), "NaN"),
        (polars.DataFrame(columns).to_struct(), "fields"),
        (polars.Series([[1, None]], dtype=polars.Array(polars.Int64, 2)), "NaN"),
    ]:
        with pytest.raises(dsm.UsageError, match=rf"{loss}.*numpy\.asarray"):
            dsm.share(value)


SCRIPT = """
import concurrent.futures, multiprocessing, dsm_native as dsm
from dsm_native import mp
out = dsm.zeros(4)

def fill(index):
    out[index] = 1

if __name__ == "__main__":
    standard = multiprocessing.get_context("spawn")
    {}
"""
PROGRAMS = {
    "pool": "with mp.get_context('forkserver').Pool(1) as p: p.map(fill, [1, 2])",
    "spawning pool": "with mp.get_context('spawn').Pool(1) as p: p.map(fill, [1, 2])",
    "standard executor": "concurrent.futures.ProcessPoolExecutor(1, standard).submit(fill, 1)"
    ".result()",
    "process": "(p := standard.Process(target=fill, args=[1])).start(); p.join(); exit(p.exitcode)",
    "node": "import job\n    with dsm.Cluster(1) as cluster: cluster.submit(job.fill, 1).result()",
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("program", PROGRAMS)
def test_worker_cannot_create_an_array_again_by_an_import(tmp_path, program):
    (script := tmp_path / "job.py").write_text(SCRIPT.format(PROGRAMS[program]))
    words = [sys.executable, script]
    ended = subprocess.run(words, env=environment(), capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert f"while a worker imports {script}:4" in ended.stderr
