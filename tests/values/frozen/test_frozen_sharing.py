"""Workers get frozen values by reference, and regions and pickles hold copies."""

from __future__ import annotations

import copy
import multiprocessing
import pickle
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from frozen_calls import Holder, identify, identify_array, identify_remembered, remember
from processes import run
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native import mp
from dsm_native._native.frozen.frozen import locate_view
from dsm_native._native.mp.call_queue import dump_call
from dsm_native._native.values import messages
from dsm_native._native.values.view import PinnedBuffer
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native._values.frozen import images

ROWS = [{"id": number, "tags": [f"tag {number}"]} for number in range(5000)]
COUNT = 50_000


@pytest.fixture(scope="module")
def rows():
    return dsm.freeze(ROWS)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_pools_pass_references(rows, method):
    with mp.get_context(method).Pool(1, remember, (rows,)) as pool:
        assert pool.apply(identify_remembered) == identify(rows)
        parts = [rows[7], rows[::-2], dsm.freeze(ROWS)]
        assert pool.map(identify, parts) == [*map(identify, parts)]
        assert pool.apply(copy.copy, (rows[9:2:-3],)) == ROWS[9:2:-3]
    with multiprocessing.get_context(method).Pool(1, remember, (rows,)) as pool:
        assert pool.apply(identify_remembered) == identify(rows)


def test_clusters_actors_and_joblib_pass_references(cluster, rows):
    place = identify(rows)
    assert cluster.submit(identify, rows).result() == place
    assert cluster.submit(lambda: identify(rows)).result() == place
    assert cluster.map(identify, rows[:500]) == [identify(rows[0])] * 500
    assert cluster.actor(Holder, (rows,)).identify(rows).result() == (place, place)
    with dsm.Pool(1, remember, (rows,), cluster=cluster) as pool:
        assert pool.apply(identify_remembered) == pool.apply(identify, (rows,)) == place
    joblib = pytest.importorskip("joblib")
    import dsm_native.joblib_backend  # noqa: F401

    with joblib.parallel_config("dsm_native", cluster=cluster):  # the module's may be open too
        assert joblib.Parallel(2)([joblib.delayed(identify)(rows)] * 3) == [place] * 3


def test_a_view_is_opened_in_place_and_outlives_its_replacement(cluster, rows):
    region = cluster.region("tables")
    region["rows"] = rows
    view = region.view("rows")
    assert type(locate_view(view)[0][0].memory.obj) is PinnedBuffer
    region["rows"] = rows[:2]
    assert (view, region["rows"], region.view("rows")) == (ROWS, ROWS[:2], ROWS[:2])
    assert len({cluster.submit(identify, view).result() for _ in range(3)}) == 1


def pass_by_reference(value):
    """Return what the calls of `mp` and of a cluster deliver. Both messages must be short."""
    message, *held = dump_call(value)
    data = pickled(value, shared=held)
    assert type(message) is bytes
    assert max(len(message), len(data)) < 8000
    return messages.loads(message), pickle.loads(data)


def create_columns():
    numbers = np.arange(COUNT)
    text = [f"a long enough text {number}" for number in numbers]
    return {"n": numbers, "x": numbers / 2, "at": numbers.astype("M8[us]"), "text": text}


def test_pandas_frames_and_their_slices_are_shared():
    pd = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    plain = pd.DataFrame(create_columns()).astype({"text": "string[pyarrow]"})
    plain = plain.assign(kind=(plain.n % 3).astype("category"), maybe=plain.n.astype("Int32"))
    frame = dsm.freeze(plain)
    for rows in slice(None), slice(100, 30_000):
        for received in pass_by_reference(frame[rows]):
            pd.testing.assert_frame_equal(received, plain[rows])
    private = dsm.thaw(frame)
    private.loc[0, "x"] = 9
    frame["added"] = 1
    received = pickle.loads(pickled(frame, shared=[]))
    assert (received.added.sum(), received.x[0]) == (COUNT, 0)


@pytest.mark.parametrize(("library", "kind"), [("pyarrow", "table"), ("polars", "DataFrame")])
def test_arrow_and_polars_tables_are_shared(library, kind):
    pytest.importorskip("pyarrow")
    plain = getattr(pytest.importorskip(library), kind)(create_columns())
    for table in dsm.freeze(plain), dsm.freeze({"table": plain})["table"]:
        assert all(it.equals(plain[9:30_000]) for it in pass_by_reference(table[9:30_000]))


def test_an_unsorted_sparse_matrix_is_frozen_in_canonical_form():
    sparse = pytest.importorskip("scipy.sparse")
    plain = sparse.csr_matrix((np.ones(COUNT), np.arange(COUNT)[::-1] // 2, [0, COUNT]))
    for matrix in dsm.freeze(plain), dsm.freeze([plain])[0]:
        for received in pass_by_reference(matrix):
            assert (received.max(), received.sum()) == (2, COUNT)
    assert plain.nnz == COUNT


def test_tensors_are_shared_and_survive_a_write():
    torch = pytest.importorskip("torch")
    plain, sample = torch.nn.Linear(200, 200), torch.ones(200)
    assert all(it(sample).equal(plain(sample)) for it in pass_by_reference(dsm.freeze(plain)))
    weights = dsm.freeze(plain.state_dict())
    weights["weight"].zero_()
    assert weights["weight"].equal(plain.weight)
    batch = torch.utils.data.default_collate([*dsm.freeze([{"x": [1, 2]}, {"x": [3, 4]}])])
    assert [column.tolist() for column in batch["x"]] == [[1, 3], [2, 4]]


def test_a_tensor_with_attributes_is_shared_and_retains_them():
    torch = pytest.importorskip("torch", "2.5")
    plain = torch.nn.Module()
    plain.bank = torch.nn.Buffer(torch.arange(100_000), persistent=False)
    plain.bank.owner = plain
    for frozen in (first := dsm.freeze(plain)), *pass_by_reference(first):
        assert frozen.bank.data_ptr() == first.bank.data_ptr()
        assert isinstance(frozen.bank, torch.nn.Buffer)
        assert (frozen.bank.owner, frozen.bank.persistent) == (frozen, False)
    assert identify_array(first.bank.numpy())
    assert dsm.freeze([plain])[0].bank.equal(plain.bank)


def test_arrays_are_read_only_until_they_are_thawed(rows):
    masked = np.ma.masked_less(np.arange(COUNT), 1)
    frozen = dsm.freeze(SimpleNamespace(small=np.ones(4)[::2], masked=masked, rows=rows))
    assert frozen.rows is rows
    for received in frozen, *pass_by_reference(frozen):
        assert received.masked.min() == 1
        for array in received.small, received.masked, dsm.freeze([np.ones(2)])[0]:
            with pytest.raises(ValueError, match="read-only"):
                array[1] = 5
            dsm.thaw(array)[1] = 5


def test_an_endless_stream_raises_memory_error():
    source = """if True:
        import itertools, resource, psutil, dsm_native as dsm
        dsm.freeze([])
        limit = psutil.Process().memory_info().vms + (100 << 20)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
        try:
            dsm.FrozenList(str(number) * 999 for number in itertools.count())
        except MemoryError:
            print(dsm.freeze([1]))
    """
    assert run(source).stdout == "[1]\n"


def test_a_value_may_exceed_dev_shm():
    source = """if True:
        import dsm_native as dsm, dsm_native.mp as mp
        with mp.get_context("fork").Pool(1) as pool:
            table = dsm.FrozenList(bytes([number]) * 1_000_000 for number in range(100))
            assert pool.apply(max, (table,))[-1] == 99
    """
    assert run_in_small_shm(source) == ""


def test_a_library_cannot_make_a_frozen_array_writable():
    pd, preprocessing = map(pytest.importorskip, ["pandas", "sklearn.preprocessing"])
    plain = pd.DataFrame(np.arange(3000.0).reshape(-1, 3))
    for frame in dsm.freeze(plain), dsm.freeze([plain])[0]:
        for received in frame, *pass_by_reference(frame):
            scaled = preprocessing.StandardScaler(copy=False).fit_transform(received)
            assert scaled.max() < 2
            assert frame.equals(plain)


def test_freezing_leaves_a_shared_array_of_the_same_size_unfrozen():
    shared, _frozen = dsm.zeros(4), dsm.freeze(np.zeros(4))
    shared.flags.writeable = False
    for received in pass_by_reference(shared):
        received.flags.writeable = True
        received += 1
    assert shared[0] == 2


def test_memoize_compares_frozen_arguments_by_value(cluster):
    @dsm.memoize("frozen", cluster=cluster)
    def draw(table):
        return np.random.default_rng().random()

    table = {"a": [1, {"b", "c"}]}
    first = draw(dsm.freeze(table))
    assert draw(dsm.freeze([table])[0]) == first != draw(dsm.freeze({"a": [1, {"b"}]}))
    draw.cache_invalidate(dsm.freeze(table))
    assert draw(dsm.freeze(table)) != first


def test_an_unsorted_matrix_inside_a_contained_instance_is_shared():
    sparse = pytest.importorskip("scipy.sparse")
    plain = sparse.csr_matrix((np.ones(COUNT), np.arange(COUNT)[::-1] // 2, [0, COUNT]))
    for received in pass_by_reference(dsm.freeze([Holder(plain)])[0]):
        assert (received.view.max(), received.view.sum()) == (2, COUNT)
    assert plain.nnz == COUNT


def test_a_write_to_a_contained_tensor_reaches_no_other_read(cluster):
    torch, region = pytest.importorskip("torch"), cluster.region("tensors")
    region["pair"] = frozen = dsm.freeze([torch.ones(COUNT), torch.ones(COUNT)])
    for pair in frozen, region.view("pair"):
        first, second = pair
        first.zero_()
        assert (first.sum(), second.sum(), pair[0].sum()) == (0, COUNT, COUNT)


def test_a_cluster_that_opens_later_gets_the_classes_of_the_script(cluster):
    source = """if True:
        import sys, dsm_native as dsm
        class Row:
            price = 7
        rows = dsm.freeze([Row()])
        with dsm.open(sys.argv[1]) as cluster:
            print(cluster.submit(lambda rows: rows[0].price, rows).result())
    """
    ended = run(source, cluster.name)
    assert ended.stdout == "7\n", ended.stderr


@pytest.mark.parametrize("event", ["stopped", "refused", "opened"])
def test_another_cluster_does_not_hide_the_classes_of_the_script(cluster, event):
    source = """if True:
        import sys, dsm_native as dsm
        class Row:
            price = 7
        def read_rows():
            yield Row()
            if sys.argv[2] == "opened":
                dsm.open(sys.argv[1]).close()
        def refuse():
            raise dsm.LimitError("the new cluster of that name has no free slot")
        if sys.argv[2] != "opened":
            with dsm.Cluster(nodes=1) as other:
                stopped = dsm.open(other.name)
        if sys.argv[2] == "refused":
            stopped._reattach = refuse
        rows = dsm.FrozenList(read_rows())
        with dsm.open(sys.argv[1]) as cluster:
            print(cluster.submit(lambda rows: rows[0].price, rows).result())
    """
    ended = run(source, cluster.name, event)
    assert ended.stdout == "7\n", ended.stderr


def test_tasks_get_the_classes_of_a_container_from_an_earlier_run(cluster, tmp_path):
    source = """if True:
        import pathlib, pickle, sys, dsm_native as dsm
        class Row:
            price = 7
        path = pathlib.Path(sys.argv[2])
        if not path.exists():
            path.write_bytes(pickle.dumps(dsm.freeze([Row(), bytes(9999)])))
            sys.exit()
        rows = pickle.loads(path.read_bytes())
        with dsm.open(sys.argv[1]) as cluster:
            print(cluster.submit(lambda rows: rows[0].price, rows).result())
    """
    for expected in "", "7\n":
        ended = run(source, cluster.name, str(tmp_path / "rows"))
        assert ended.stdout == expected, ended.stderr


def test_joblibs_default_backend_gets_the_current_classes_of_the_script():
    pytest.importorskip("joblib")
    source = """if True:
        import joblib, dsm_native as dsm
        for number in range(3):  # one of the two workers gets a second definition
            class Row:
                price = number
            class Order:
                class Line:
                    price = -number
            rows = dsm.freeze([Row(), Order.Line()])
            call = joblib.delayed(lambda rows: ([row.price for row in rows], rows[0]))(rows)
            [(prices, row)] = joblib.Parallel(2)([call])
            assert (prices, type(row)) == ([number, -number], Row)
    """
    ended = run(source)
    assert ended.returncode == 0, ended.stderr


def test_the_pickle_of_a_part_needs_only_the_classes_in_that_part():
    source = """if True:
        import pickle, dsm_native as dsm
        class Row: pass
        class WideRow: pass
        wide = WideRow()
        wide.kind = "Row"
        data = pickle.dumps(dsm.freeze([Row(), wide])[1:])
        del Row
        print(pickle.loads(data)[0].kind)
    """
    ended = run(source)
    assert ended.stdout == "Row\n", ended.stderr


def test_a_class_may_use_the_container_that_holds_its_instances(cluster):
    source = """if True:
        import sys, dsm_native as dsm
        class Row:
            def count_rows(self):
                return len(rows)
        rows = dsm.freeze([Row(), Row()])
        with dsm.open(sys.argv[1]) as cluster:
            print(cluster.submit(lambda rows: rows[0].count_rows(), rows).result())
    """
    ended = run(source, cluster.name)
    assert ended.stdout == "2\n", ended.stderr


def test_retained_tensors_use_a_limited_number_of_mappings(cluster, monkeypatch):
    def count_mapped(tensors):
        rows = map(str.split, Path("/proc/self/maps").read_text().splitlines())
        files = [[int(end, 16) for end in row[0].split("-")] for row in rows if row[4] != "0"]
        return sum(start <= one.data_ptr() < end for one in tensors for start, end in files)

    torch, region = pytest.importorskip("torch"), cluster.region("tensors")
    monkeypatch.setattr(images, "_MAPPINGS_MAX", 3)
    monkeypatch.setattr(images, "_mappings", type(images._mappings)())
    region["one"] = frozen = dsm.freeze([torch.ones(COUNT)])
    for source in frozen, region.view("one"):
        tensors = [source[0] for _ in range(10)]
        assert count_mapped(tensors) == 3
        assert [one[-1].add_(1) for one in tensors] == [2] * 10
        del tensors


def test_large_parts_of_a_stored_value_are_copied_once_and_small_ones_each_time():
    rows = [f"row {number}" for number in range(40_000)]
    with dsm.Cluster(nodes=1) as cluster, mp.Pool(1) as pool:
        cluster["catalog"] = dsm.freeze({"small": [1, 2], "rows": rows})
        catalog = cluster.default.view("catalog")
        image = locate_view(catalog)[0][0]
        assert pool.apply(list, (catalog["small"],)) == [1, 2]
        assert (image.shared_parts, image.shared_copy) == (None, None)
        first, second = (pool.apply(identify, (catalog["rows"][:30_000],)) for _ in range(2))
        assert (first, image.shared_copy) == (second, None)
        # Overlapping parts would exceed the value, which is then shared as a whole.
        assert pool.apply(list, (catalog["rows"][10_000:],)) == rows[10_000:]
        assert image.shared_parts is None
        assert pool.apply(identify, (catalog["rows"],))[0] == pool.apply(identify, (catalog,))[0]


@pytest.mark.long
def test_whole_model_of_transformers_is_not_stored(region, tmp_path, monkeypatch):
    """test_real_models.py uses the library itself."""
    model = pytest.importorskip("torch").nn.Linear(2, 2)
    library = SimpleNamespace(PreTrainedModel=type(model))
    monkeypatch.setitem(sys.modules, "transformers.modeling_utils", library)
    for store, place in (region.put, "model"), (dsm.save_frozen, tmp_path / "model"):
        store(place, model.state_dict())
        for value in model, {"model": model}:
            with pytest.raises(dsm.ValueTypeError, match="state_dict"):
                store(place, value)
