"""Tensors, frames, Arrow slices and sparse matrices cost their own size, and views share them."""

from __future__ import annotations

import pickle
import tracemalloc

import numpy as np
import pytest

from dsm_native._native.cluster.members import sizes
from dsm_native._native.tasks.payload import address
from dsm_native._tasks.shipping.pickling import pickled

ROWS = 1 << 18


@pytest.fixture
def region(shared, label):
    region = shared.region(label)
    yield region
    region.clear()


def stored_bytes(cluster, region, value):
    """Store the value and return the size of one replica."""

    def used():
        return sum(node["used_bytes"] for node in cluster.stats()["nodes"].values())

    region.pop("value", None)
    before = used()
    region["value"] = value
    return (used() - before) // sizes(cluster._handle)["replication_factor"]


def is_in_shared_memory(pointer):
    with open("/proc/self/maps") as maps:
        for line in maps:
            start, end = (int(one, 16) for one in line.split()[0].split("-"))
            if start <= pointer < end:
                return "/dev/shm" in line
    return False


def test_an_arrow_slice_takes_only_its_rows(shared, region):
    pa = pytest.importorskip("pyarrow")
    numbers = np.arange(ROWS)
    text = pa.array(numbers + 10**15).cast(pa.string())
    columns = {"number": pa.array(numbers, mask=numbers % 3 == 0), "text": text}
    columns["list"] = pa.ListArray.from_arrays(np.arange(ROWS + 1, dtype="i4"), numbers)
    columns["view"] = text.cast(pa.string_view())
    table = pa.table(columns)
    for part in (table.slice(1001, 999), table.to_batches(999)[0], table["text"][5:999], text[-9:]):
        assert stored_bytes(shared, region, part) < 200_000
        assert len(pickled(part)) < 200_000
        assert region.view("value").equals(part)


def test_a_polars_frame_is_viewed_in_place(shared, region):
    pl = pytest.importorskip("polars")
    frame = pl.DataFrame({"number": np.arange(ROWS)}).with_columns(
        text=(pl.col("number") + 10**15).cast(pl.String),
        kind=pl.lit("b").cast(pl.Enum(["a", "b"])),
        day=pl.col("number").cast(pl.Datetime("ms", "UTC")),
    )
    region["frame"], region["series"] = frame, frame["number"]
    viewed = region.view("frame")
    assert viewed.equals(frame)
    assert viewed.schema == frame.schema
    assert is_in_shared_memory(address(viewed["number"].to_numpy()))
    series = region.view("series")
    assert is_in_shared_memory(address(series.to_numpy()))
    viewed[0, "number"] = 7
    assert region["frame"].equals(frame)
    assert stored_bytes(shared, region, frame[5000:10_000]) < 500_000
    assert region["value"].equals(frame[5000:10_000])


@pytest.mark.parametrize("kind", ["csr_matrix", "csc_array", "bsr_matrix", "coo_array"])
def test_a_viewed_sparse_matrix_supports_reads(region, kind):
    sparse = pytest.importorskip("scipy.sparse")
    rows = 3000
    parts = np.arange(3.0 * rows), np.tile([7, 3, 7], rows), np.arange(0, 3 * rows + 1, 3)
    matrix = sparse.csr_matrix(parts, (rows, 8))
    matrix = sparse.csc_array(parts, (8, rows)) if kind == "csc_array" else matrix
    matrix = getattr(sparse, kind)(matrix)
    dense, stored = matrix.toarray(), matrix.nnz
    region["matrix"] = {"counts": matrix}
    assert matrix.nnz == stored
    for read in (
        lambda m: m.sum(axis=0),
        np.max,
        abs,
        lambda m: m > 5,
        lambda m: m.T @ m @ np.ones(m.shape[1]),
    ):
        found = read(region.view("matrix")["counts"])
        assert np.allclose(found.toarray() if sparse.issparse(found) else found, read(dense))
    viewed = region.view("matrix")["counts"]  # its mapping ends with it
    assert is_in_shared_memory(address(viewed.data))


@pytest.mark.parametrize("rows", [4, 3000])
@pytest.mark.parametrize("kind", ["csr_matrix", "csc_array"])
def test_a_sparse_matrix_keeps_its_order_and_duplicates(shared, region, label, kind, rows):
    sparse = pytest.importorskip("scipy.sparse")
    parts = np.arange(3.0 * rows), np.tile([7, 3, 7], rows), np.arange(0, 3 * rows + 1, 3)
    matrix = getattr(sparse, kind)(parts, copy=True)
    attributes = set(vars(matrix))
    for mapping in (region, shared.cache(label)):
        mapping["matrix"] = matrix
        mapping["again"] = mapping.view("matrix")
        mapping.view("matrix").sum_duplicates()  # changes only this view
        for found in (matrix, mapping["matrix"], mapping.view("matrix"), mapping["again"]):
            assert type(found) is type(matrix)
            assert all(map(np.array_equal, (found.data, found.indices, found.indptr), parts))
    assert set(vars(matrix)) == attributes


def test_a_polars_frame_can_do_what_its_unpickled_twin_can(region):
    pl = pytest.importorskip("polars")
    frame = pl.DataFrame({"up": np.arange(ROWS), "other": np.arange(ROWS) % 7}).sort("up")
    frame = frame.with_columns(down=pl.col("other").sort(descending=True))
    region["frame"], region["series"] = frame, frame["down"]
    assert frame.flags["up"]["SORTED_ASC"]
    assert region["series"].flags == frame["down"].flags
    assert region.view("frame").flags == frame.flags
    found, twin = region["frame"], pickle.loads(pickle.dumps(frame))
    for each in (found, twin):
        each[0, "up"] = ROWS
        each.extend(each.head(3))
    assert found.equals(twin)
    assert region["frame"].equals(frame)
    region["frame"] = pl.concat([frame, frame], rechunk=False)
    assert len(region["frame"]["up"].to_numpy(allow_copy=False)) == 2 * ROWS


def test_a_pandas_frame_can_do_what_its_unpickled_twin_can(region):
    pd = pytest.importorskip("pandas")
    frame = pd.DataFrame({"number": np.arange(ROWS), "kind": pd.Categorical(["a"] * ROWS)})
    frame.attrs["unit"], frame.flags.allows_duplicate_labels = "m", False
    region["frame"] = frame
    region["again"] = region.view("frame")
    for found in (region["frame"], region["again"]):
        assert (found.attrs, found.flags) == (frame.attrs, frame.flags)
        found.iloc[0, 0] = 7
        found.loc[0, "kind"] = None
        assert found["number"].sum() == frame["number"].sum() + 7


@pytest.mark.long
@pytest.mark.parametrize("rows", [0, 2, 1024])
def test_a_tensor_can_do_what_its_unpickled_twin_can(shared, region, label, rows):
    torch = pytest.importorskip("torch")
    tensor = torch.randn(rows, 512)
    for mapping in (region, shared.cache(label)):
        mapping.update(plain=tensor, turned=tensor.T, leaf=tensor.clone().requires_grad_())
        mapping["tied"] = tensor, tensor.detach()
        assert torch.equal(mapping["plain"].resize_(rows + 9, 512)[:rows], tensor)
        assert torch.equal(torch.cat([tensor] * 2, out=mapping["plain"].resize_(0))[rows:], tensor)
        assert torch.equal(mapping["turned"].t_().add_(1).share_memory_(), tensor + 1)
        leaf = mapping["leaf"]
        (2 * leaf).sum().backward()
        assert torch.equal(leaf.grad, torch.full_like(tensor, 2))
        first, second = mapping["tied"]
        assert rows < 1024 or first.data_ptr() == second.data_ptr()
        first.zero_()
        assert torch.equal(mapping["tied"][0], tensor)


@pytest.mark.long
def test_tensors_are_viewed_in_place_and_cost_their_own_size(shared, region):
    torch = pytest.importorskip("torch")
    weight = torch.randn(512, 512)
    state = {"weight": weight, "tied": weight.detach(), "half": weight.bfloat16().T}
    assert stored_bytes(shared, region, state) < 1.7 * weight.nbytes
    tracemalloc.start()
    viewed = region.view("value")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < weight.nbytes // 4
    assert all(is_in_shared_memory(tensor.data_ptr()) for tensor in viewed.values())
    viewed["weight"].zero_()
    assert torch.equal(region.view("value")["weight"], weight)
    for tensor in (
        *state.values(),
        weight[3:5],
        weight[:, 7],
        weight[0, 0],
        weight[:0],
        weight[0].expand(10_000, 512),
        weight > 0,
        torch.complex(weight, weight).conj(),
        weight.view(2, 4, 128, 256).contiguous(memory_format=torch.channels_last),
        torch.nn.Parameter(weight),
    ):
        size = stored_bytes(shared, region, tensor)
        assert size < 1.2 * min(tensor.nbytes, tensor.untyped_storage().nbytes()) + 100_000
        for found in (region["value"], region.view("value")):
            assert torch.equal(found, tensor)
            assert (type(found), found.dtype) == (type(tensor), tensor.dtype)
            assert found.requires_grad == tensor.requires_grad
            assert tensor.numel() < 10_000 or found.stride() == tensor.stride()
    assert len(pickled(weight[3:5])) < 10_000
    weight.resize_(1024, 512)  # storing has not frozen the original
