"""Tasks share the tensors that the program has shared, and get copies of all others."""

from __future__ import annotations

import os
import signal

import pytest

import dsm_native as dsm
from dsm_native._tasks.shipping import tensors


def test_only_memory_of_this_process_and_its_ancestors_counts_as_shared_on_purpose():
    def is_shared(pid):
        return tensors.is_shared_on_purpose(f"/dev/shm/torch_{pid}_577129329_0 (deleted)")

    assert (is_shared(os.getpid()), is_shared(os.getppid())) == (True, True)
    assert not is_shared(1 << 23)


def increment(tensor):
    tensor += 1
    return tensor


def increment_and_die_once(tensor, tries):
    tensor += 1
    if tries.add("tries") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return tensor


def forward_to_subtask(tensor):
    return dsm.current().submit(increment, tensor).result()


def create_tensors(torch, strategy):
    before = torch.multiprocessing.get_sharing_strategy()
    torch.multiprocessing.set_sharing_strategy(strategy)
    try:
        [batch] = torch.utils.data.DataLoader(torch.zeros(2, 1), batch_size=2, num_workers=1)
        shared = torch.zeros(2, 1).share_memory_()
    finally:
        torch.multiprocessing.set_sharing_strategy(before)
    assert batch.is_shared()
    return batch, shared


def check_every_call(cluster, pool, joblib, batch, shared):
    calls = [
        lambda one: cluster.submit(increment, one).result(),
        lambda one: cluster.submit(lambda: increment(one)).result(),
        lambda one: cluster.submit(forward_to_subtask, one).result(),
        lambda one: cluster.map(increment, [one])[0],
        lambda one: next(cluster.executor().map(increment, [one])),
        lambda one: pool.map(increment, [one])[0],
        lambda one: pool.apply(increment, [one]),
    ]
    for count, call in enumerate(calls, 1):
        assert (call(batch).sum(), batch.sum()) == (2, 0), count
        call(shared).zero_()  # a result is a copy
        assert shared.sum() == 2 * count
    for one in (batch, shared):  # joblib copies all arguments, as its own backends do
        expected = one.sum() + 2
        [result] = joblib.Parallel(2, backend="dsm_native")([joblib.delayed(increment)(one)])
        assert (result.sum(), one.sum() + 2) == (expected, expected)
    retried = cluster.submit(increment_and_die_once, batch, cluster.default, retries=1).result()
    assert (retried.sum(), batch.sum()) == (2, 0)
    assert cluster.default.pop("tries") == 2


@pytest.mark.long
def test_every_call_copies_a_batch_and_shares_a_shared_tensor():
    """Both strategies use the same workers, each of which takes seconds to import PyTorch."""
    torch, joblib = pytest.importorskip("torch"), pytest.importorskip("joblib")
    import dsm_native.joblib_backend  # noqa: F401

    pairs = [create_tensors(torch, strategy) for strategy in ("file_descriptor", "file_system")]
    with dsm.Cluster(nodes=1) as cluster, dsm.Pool(cluster=cluster) as pool:
        for batch, shared in pairs:
            check_every_call(cluster, pool, joblib, batch, shared)


@pytest.mark.long
def test_shared_tensors_stay_on_the_cpu_in_a_worker_with_a_default_device(tmp_path):
    torch = pytest.importorskip("torch")
    mapped = torch.from_file(str(tmp_path / "mapped"), shared=True, size=2)
    options = {"initializer": torch.set_default_device, "initargs": ("meta",)}
    with dsm.Cluster(nodes=1) as cluster, cluster.executor(**options) as executor:
        for tensor in torch.zeros(2).share_memory_(), mapped:
            executor.submit(lambda tensor=tensor: tensor.add_(1).sum().item()).result()
            assert tensor.tolist() == [1, 1]
