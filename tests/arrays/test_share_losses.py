"""A write to a shared array arrives and `share` retains each value, or the program is notified."""

from __future__ import annotations

import ctypes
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
from dsm_native._base import log
from dsm_native.shipping.pickling import pickle_for_host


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
def test_empty_slice_leaves_its_tensor_on_the_shared_array(create, caplog, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(log, "_reported", {})
    tensor = torch.from_numpy(array := dsm.zeros(2))
    with create(1) as pool:
        for _ in range(2):
            pool.map(calls.add_to_tensor, tensor.tensor_split(3))
    assert array.tolist() == [2, 2]
    assert "zeros()" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
@pytest.mark.parametrize("zeros", [np.zeros, dsm.zeros])
def test_call_warns_if_it_omits_a_gradient_on_a_shared_array(create, zeros, caplog, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(log, "_reported", {})
    shared = torch.from_numpy(dsm.zeros(2))
    weight = torch.nn.Parameter(torch.from_numpy(zeros(2)))
    with create(1) as pool:
        for gradient in None, shared.clone(), shared.to_sparse(), shared:
            weight.grad = gradient
            assert pool.apply(getattr, (weight, "grad")) is None
            assert ("without its grad" in caplog.text) == (gradient is shared)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")
def test_call_warns_if_it_copies_a_typed_storage_on_a_shared_array(caplog, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(log, "_reported", {})
    shared = torch.from_numpy(dsm.zeros(1))
    with cluster_pool(1) as pool:
        for tensor in shared.clone(), shared:
            pool.apply(id, [tensor.storage()])
            assert ("copy of a TypedStorage" in caplog.text) == (tensor is shared)


@pytest.mark.long
def test_queue_warns_if_it_moves_a_tensor_out_of_a_shared_array():
    pytest.importorskip("torch")
    program = """
import sys, torch, dsm_native as dsm, dsm_native.mp as mp
queue, tensor = mp.Queue(), torch.from_numpy(dsm.zeros(1))
for item in tensor.clone(), tensor:
    print("put", file=sys.stderr)
    queue.put(item)
    queue.get().add_(1)
    assert item == 1
"""
    words = [sys.executable, "-c", program]
    ended = subprocess.run(words, env=environment(), capture_output=True, text=True, check=True)
    assert "put\nput\nPyTorch moves a tensor" in ended.stderr


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_call_warns_if_it_copies_a_ctypes_object_on_a_shared_array(create, caplog, monkeypatch):
    shared = ctypes.c_double.from_buffer(dsm.zeros(1))
    with create(1) as pool:
        for call in pool.apply, pool.map:
            for value in ctypes.c_double(), shared:
                monkeypatch.setattr(log, "_reported", {})
                caplog.clear()
                call(bool, [value])
                assert ("copy of a c_double" in caplog.text) == (value is shared)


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


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
@pytest.mark.parametrize("path", ["pickle.PickleBuffer", "pyarrow.py_buffer"])
@pytest.mark.parametrize("length", [2, 100_000])
def test_call_warns_if_it_copies_a_buffer_on_a_shared_array(
    create, path, length, caplog, monkeypatch
):
    module, name = path.split(".")
    wrap = getattr(pytest.importorskip(module), name)
    if create is mp.Pool and module == "pickle" and pickle.DEFAULT_PROTOCOL < 5:
        pytest.skip("the default protocol refuses a PickleBuffer")
    shared = dsm.zeros(length)
    read_only = shared.view()
    read_only.flags.writeable = False
    with create(1) as pool:
        for call in pool.apply, pool.map:
            for array in shared.copy(), dsm.freeze(shared.copy()), read_only, shared[:0], shared:
                monkeypatch.setattr(log, "_reported", {})
                caplog.clear()
                pickle_for_host(read_only)
                call(len, [wrap(array)])
                assert caplog.text.count("gets a copy") == (array is shared)


@pytest.mark.parametrize(
    "call",
    [
        "with mp.Pool(1) as pool: pool.apply(len, args)",
        "(child := mp.get_context('spawn').Process(target=len, args=args)).start(); child.join()",
    ],
)
def test_mp_warns_of_a_pickle_buffer_with_the_protocol_of_python_3_14(call):
    ended = run(f"""
import pickle
pickle.DEFAULT_PROTOCOL = 5
import dsm_native as dsm, dsm_native.mp as mp
args = [pickle.PickleBuffer(dsm.zeros(1))]
{call}
""")
    assert (ended.returncode, ended.stderr.count("copy of a PickleBuffer")) == (0, 1), ended.stderr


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


def test_only_a_lossy_conversion_logs_a_warning(caplog, monkeypatch):
    pandas, pyarrow, polars = map(pytest.importorskip, ("pandas", "pyarrow", "polars"))
    monkeypatch.setattr(log, "_reported", {})
    for value in [1, 0.5, 1e300, np.inf, np.nan], ["a", "bc"], [], pandas.Series([1]), 3:
        dsm.share(value)
    dsm.share(pyarrow.array([0.5]).dictionary_encode())
    dsm.share(deque([np.eye(2), [[1, 2], range(2)]]))
    assert not caplog.messages
    columns = {"id": [2**60 + 1], "price": [0.5]}
    for value, loss in [
        (pandas.DataFrame(columns), "columns"),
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
        caplog.clear()
        for _ in range(2):
            np.testing.assert_array_equal(dsm.share(value), np.asarray(value))
        assert [loss in message for message in caplog.messages] == [True]


SCRIPT = """
import concurrent.futures, logging, multiprocessing, os, sys, dsm_native as dsm
from dsm_native import mp
out, table, flags = dsm.zeros(4), dsm.zeros(4), dsm.share([False])
table[:] = 5

def fill(index):
    out[index] = table[index]

def read(index):
    return out[index]

def read_flag(index):
    return flags[index]

def adopt(array):
    global out
    out = array

def measure(index):
    return len(out) + table[index]

def write_and_fail(name):
    globals()[name][0] = 0
    raise ValueError

def write_late(index):
    if index == 90:
        table[0] = 0
        multiprocessing.util.Finalize(None, os._exit, [0], exitpriority=1)  # as if terminated

def fill_and_mark_warning(path):
    logging.getLogger("dsm_native").addFilter(lambda record: os.mkdir(path) or True)
    fill(1)

def await_warning(cluster, job):
    from processes import eventually
    cluster.submit(job.fill_and_mark_warning, path := __file__ + ".warned").result()
    eventually(lambda: os.path.exists(path), "the running node warns")

if __name__ == "__main__":
    spawn, standard = mp.get_context("spawn"), multiprocessing.get_context("spawn")
    {}
"""
PROGRAMS = {
    "standard pool": "with standard.Pool(1) as p: p.map(fill, [1, 2])",
    "late in a standard pool": "with standard.Pool(1) as p: p.map(write_late, range(100))",
    "late in a pool": "with spawn.Pool(1) as p: p.map(write_late, range(100))",
    "correct standard": "with standard.Pool(1, adopt, [out]) as p: p.map(fill, [1, 2])",
    "standard executor": "with concurrent.futures.ProcessPoolExecutor(1, standard) as p: "
    "p.submit(fill, 1)",
    "pool": "with mp.get_context('forkserver').Pool(1) as p: p.map(fill, [1, 2])",
    "reader": "with mp.get_context('spawn').Pool(1) as p: out[:] = 1; p.map(read, [1, 2])",
    "reader of a copy": "with spawn.Pool(1) as p: flags[0] = True; p.map(read_flag, [0])",
    "spawned process": "spawn.Process(target=fill, args=[1]).start()",
    "process": "mp.get_context('forkserver').Process(target=fill, args=[1]).start()",
    "node": "import job\n    with dsm.Cluster(1) as cluster: cluster.map(job.fill, [1, 2])",
    "idle node": "import job\n    with dsm.Cluster(1) as cluster: await_warning(cluster, job)",
    "standard reader": "p = standard.Pool(1); out[:] = 1; p.map(read, [1]); p.close(); p.join()",
    "zero": "with spawn.Pool(1) as p: p.apply_async(write_and_fail, ['out']).wait()",
    "change": "with spawn.Pool(1) as p: p.apply_async(write_and_fail, ['table']).wait()",
    "preloaded": "import job; os.chdir(sys.path[0]); c = multiprocessing.get_context('forkserver');"
    "c.set_forkserver_preload(['job']); c.Process(target=job.fill, args=[1]).start()",
    "correct table": "with spawn.Pool(1) as p: p.map(measure, [1, 2])",
    "correct": "with mp.get_context('spawn').Pool(1, adopt, [out]) as p: p.map(fill, [1, 2])",
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_worker_warns_if_it_uses_an_array_that_it_has_created_again(tmp_path, program):
    (script := tmp_path / "job.py").write_text(SCRIPT.format(PROGRAMS[program]))
    words = [sys.executable, script]
    ended = subprocess.run(words, env=environment(), capture_output=True, text=True, check=True)
    expected = [] if program.startswith("correct") else [True]
    assert ["job.py:4" in line for line in ended.stderr.splitlines()] == expected
