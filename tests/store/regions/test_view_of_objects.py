"""Views of data frames and other objects with pickle buffers are zero-copy and are released."""

from __future__ import annotations

import gc
import os
import signal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from members import pins
from segments import SMALL, Segment

import dsm_native as dsm

ROWS = 20_000


class Model:
    """Resembles a fitted model, with settings and nested arrays."""

    def __init__(self):
        self.weights = [np.arange(ROWS * 1.0), np.ones((300, 200), "f4", order="F")]
        self.name = "model"

    def __eq__(self, other):
        same = zip(self.weights, other.weights, strict=True)
        return self.name == other.name and all(np.array_equal(*pair) for pair in same)


def frame():
    return pd.DataFrame(
        {
            "price": np.arange(ROWS) / 4,
            "volume": np.arange(ROWS),
            "city": pd.Categorical.from_codes(np.arange(ROWS) % 3, ["Bern", "Rom", "Wien"]),
            "name": [f"n{number % 50}" for number in range(ROWS)],
        },
        index=pd.RangeIndex(5, ROWS + 5, name="row"),
    )


def nested():
    return {"a": {"b": [np.arange(ROWS), "text"]}, "c": (np.zeros((0, 3)), np.arange(5))}


VALUES = {
    "frame": (frame, lambda found: found["price"].to_numpy()),
    "arrow": (lambda: pa.table({"a": np.arange(ROWS)}), lambda found: found["a"].to_numpy()),
    "model": (Model, lambda found: found.weights[1]),
    "nested": (nested, lambda found: found["a"]["b"][0]),
}  # fmt: skip


def assert_equal(first, second):
    if hasattr(first, "equals"):
        assert first.equals(second)
    else:
        np.testing.assert_equal(first, second)


@pytest.mark.parametrize("kind", VALUES)
def test_view_is_shared_read_only_and_released_with_its_last_part(region, shared, kind):
    make, part_of = VALUES[kind]
    before, wanted = pins(shared), make()
    region["k"] = wanted
    view, second = region.view("k"), region.view("k")
    part = part_of(view)
    assert np.shares_memory(part, part_of(second))
    assert not part.flags.writeable
    assert part.ctypes.data % 64 == 0
    assert pins(shared) == before + 2
    region["k"] = 0
    assert_equal(view, wanted)
    del view, second
    gc.collect()
    assert pins(shared) == before + 1
    assert np.array_equal(part, part_of(wanted))
    del part
    assert pins(shared) == before


def test_value_read_beside_a_view_is_private(region):
    region["k"] = nested()
    view, private = region.view("k"), region["k"]
    private["a"]["b"][0][0] = 7
    assert view["a"]["b"][0][0] == region["k"]["a"]["b"][0][0] == 0


def test_every_process_sees_the_same_bytes(shared, region):
    region["k"] = frame()

    def summarize_view(region):
        seen = region.view("k")
        return float(seen["price"].sum()), seen["city"].cat.categories.tolist()

    wanted = (frame()["price"].sum(), ["Bern", "Rom", "Wien"])
    assert shared.map(summarize_view, [region] * 4) == [wanted] * 4


def test_a_view_of_a_frame_outlives_node_and_cluster(name):
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        cluster["k"] = frame()
        view = cluster.default.view("k")
        os.kill(cluster.nodes[0].pid, signal.SIGKILL)
        assert view.equals(frame())
    assert view.equals(frame())


def test_no_corrupt_pickle_is_loaded():
    with dsm.Cluster(2, 2, segment_bytes=SMALL, stripes=64, scrub_bytes_per_s=0) as cluster:
        cluster["k"] = {"needle in the pickle": np.arange(5000)}
        assert cluster.check().clean
        for node in range(2):
            assert Segment(cluster.name, node).flip(b"needle in the pickle")
            assert [*cluster.default.view("k")] == ["needle in the pickle"]
            cluster.check(repair=True)
        for node in range(2):
            assert Segment(cluster.name, node).flip(b"needle in the pickle")
        with pytest.raises(dsm.CorruptError):
            cluster.default.view("k")


def test_nested_arrays_that_numpy_would_copy_are_viewed_in_place(region):
    dates = np.arange(20_000).astype("M8[s]")
    arrays = [
        dates,
        dates.astype(">M8[s]"),
        dates.reshape(100, 200).T,
        np.arange(20_000)[::2],
        dates.astype([("at", "M8[s]")]),
    ]
    region["nested"] = {"arrays": arrays, "frame": pd.DataFrame({"at": dates})}
    one, other = region.view("nested"), region.view("nested")
    assert np.shares_memory(one["frame"]["at"].values, other["frame"]["at"].values)
    for put, seen, again in zip(arrays, one["arrays"], other["arrays"], strict=True):
        np.testing.assert_array_equal(seen, put, strict=True)
        assert np.shares_memory(seen, again)
