"""Every dtype survives a round trip through regions, views, queues, tasks and arrays."""

from __future__ import annotations

import ast
import gc
import sys

import numpy as np
import pytest

import dsm_native as dsm
from dsm_native._native.values.dtypes import dtype_of, text_of

ml_dtypes = pytest.importorskip("ml_dtypes", reason="needs ml_dtypes (extra `test`)")

FIELDS = [("a", "i4"), ("b", "f8")]
REORDERED = np.zeros(1, FIELDS)[["b", "a"]].dtype
ALIGNED = np.dtype([("a", "i1"), ("b", "f8")], align=True)
DTYPES = {
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
    "float8": np.dtype(ml_dtypes.float8_e5m2),
    "int4": np.dtype(ml_dtypes.int4),
    "registered field": np.dtype([("w", ml_dtypes.bfloat16, (2, 3)), ("n", ">i2")]),
    "reordered": REORDERED,
    "overlapping": np.dtype({"names": ["a", "b"], "formats": ["i4", "i2"], "offsets": [0, 2]}),
    "aligned": ALIGNED,
    "aligned within": np.dtype([("x", "i1"), ("y", ALIGNED, (2,)), ("z", REORDERED)]),
    "titled": np.dtype([(("a title", "a"), "i4"), ("b", "f8")]),
    "many fields": np.dtype([(f"field{i}", "i4") for i in range(4000)]),
    "dates of multiples": np.dtype("M8[25s]"),
    "spans in a record": np.dtype([("at", ">M8[3h]"), ("for", "m8[7D]", (2,))]),
    "big endian text": np.dtype(">U3"),
}
# Arrays of these types are pickled, so shared arrays and regions without pickle refuse them.
PICKLED = {
    "records": np.dtype((np.record, FIELDS)),
    "records within": np.dtype([("a", (np.record, FIELDS))]),
    "metadata": np.dtype("f8", metadata={"unit": "m"}),
    "texts": np.dtypes.StringDType(),
    "texts or none": np.dtypes.StringDType(na_object=None),
    "objects": np.dtype(object),
}


def elements(array):
    """Return the values field by field, because padding bytes are undefined."""
    if array.dtype.names:
        return [elements(array[name]) for name in array.dtype.names]
    return array.tolist()


def same(back, array):
    return (
        type(back) is type(array)
        and back.dtype == array.dtype
        and repr(back.dtype) == repr(array.dtype)
        and back.dtype.metadata == array.dtype.metadata
        and back.shape == array.shape
        and repr(elements(back)) == repr(elements(array))
    )


def filled(dtype, count=3):
    if dtype.hasobject:
        return np.array(["a", "long " * 20, ""] * (count // 3), dtype)
    if dtype.kind == "M":  # any bytes would be beyond the calendar
        return np.arange(count).astype(dtype)
    return np.frombuffer(bytes(i % 7 for i in range(count * dtype.itemsize)), dtype).copy()


@pytest.mark.parametrize("label", [*DTYPES, *PICKLED])
@pytest.mark.parametrize("count", [3, 3000])
def test_arrays_keep_their_dtype_on_every_path(shared, region, label, count):
    array = filled({**DTYPES, **PICKLED}[label], count if label != "many fields" else 3)
    region["k"] = array
    assert same(region["k"], array)
    region["k"] = {"nested": [array]}
    assert same(region["k"]["nested"][0], array)
    queue = shared.queue("dtypes")
    queue.put(array)
    assert same(queue.get(timeout=20), array)
    assert same(shared.submit(_identity, array).result(timeout=60), array)


def _identity(array):
    return array


@pytest.mark.parametrize("label", DTYPES)
def test_views_and_safe_regions_support_the_dtypes_without_pickle(shared, label):
    safe = shared.region("safe", allow_pickle=False)
    array = filled(DTYPES[label], 300 if label != "many fields" else 3)
    if label == "many fields":  # its text would not fit
        with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
            safe["k"] = array
        return
    safe["k"] = array
    assert same(safe["k"], array)
    assert same(safe.view("k"), array)


def test_shared_arrays_keep_the_dtypes_across_processes_and_checkpoints(name, tmp_path):
    arrays = {label: filled(dtype, 30) for label, dtype in DTYPES.items() if len(dtype) < 1000}
    with dsm.Cluster(nodes=1, name=name) as cluster:
        for label, array in arrays.items():
            cluster.array(label, 30, array.dtype).copy_from(array)
        seen = cluster.submit(_seen, list(arrays)).result(timeout=60)
        cluster.checkpoint(tmp_path)
    assert all(map(same, seen, arrays.values()))
    with dsm.restore(tmp_path, name=name) as cluster:
        for label, array in arrays.items():
            assert same(cluster.array(label).snapshot(), array), label


def _seen(labels):
    return [dsm.current().array(label).snapshot() for label in labels]


@pytest.mark.parametrize("label", PICKLED)
def test_shared_arrays_refuse_dtypes_that_other_processes_would_misread(shared, label):
    with pytest.raises(dsm.UsageError, match="dtype"):
        shared.array("refused", 3, PICKLED[label])


@pytest.mark.parametrize("count", [0, 4, 2000, 20_000])
def test_byte_order_stays_where_numpy_s_pickles_would_change_it(shared, region, count):
    numbers = np.arange(count).astype(">i4")
    for array in (numbers[::2], numbers.astype(">M8[s]"), np.ma.masked_less(numbers, 2)):
        for sent in (array, [array]):
            region["k"] = sent
            for back in (region["k"], region.view("k"), shared.submit(_identity, sent).result(60)):
                assert same(back if sent is array else back[0], array)


def test_masked_arrays_and_records_are_viewed_in_place(region):
    numbers = np.arange(20_000)
    records = np.rec.fromarrays([numbers, numbers / 2], names="a,b")
    masked = [np.ma.masked_equal(numbers, 7), np.ma.array(numbers)[::2], np.ma.array(records)]
    for array in (records, *masked):
        region["k"], region["nested"] = array, [array]
        for view in (lambda: region.view("k"), lambda: region.view("nested")[0]):
            assert same(view(), array)
            assert np.shares_memory(view(), view())
            assert getattr(view(), "fill_value", 0) == getattr(array, "fill_value", 0)
        region["k"][0] = array[7]  # a copy is the reader's own


def test_dtype_is_decoded_although_another_parse_interrupts_it():
    """The callback stands for a thread that runs during a collection inside the parser."""
    dtype = np.dtype([(f"field{number}", "i4") for number in range(500)])
    text, interruptions = text_of(dtype), [1, 2, 3]

    def parse_too(phase, info):
        if interruptions and sys._getframe(1).f_code is ast.parse.__code__:
            interruptions.pop()
            ast.literal_eval("[[1]]")

    gc.callbacks.append(parse_too)
    try:
        assert dtype_of(text) == dtype
    finally:
        gc.callbacks.remove(parse_too)
