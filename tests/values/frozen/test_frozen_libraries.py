"""Objects of real libraries give the same results when they are frozen with their attributes."""

from __future__ import annotations

import pickle
import sys

import pytest
from processes import ROOT

import dsm_native as dsm
from dsm_native._native.mp.call_queue import dump_call
from dsm_native._native.values import messages

sys.path.insert(0, str(ROOT))
from benches.frozen._objects import OBJECTS, create_coco, create_frames, create_graph  # noqa: E402

LIBRARIES = {
    "graph": "networkx", "pipeline": "sklearn", "coco": "pycocotools", "data_set": "torch",
    "frames": "pandas",
}  # fmt: skip


@pytest.mark.parametrize("kind", OBJECTS)
def test_a_call_passes_the_data_by_reference_and_queries_agree(kind, caplog):
    pytest.importorskip(LIBRARIES[kind])
    _, create, query = OBJECTS[kind]
    plain = create(0.06)
    message, *_held = dump_call(dsm.freeze(plain, attributes=True))
    assert type(message) is bytes
    assert len(message) < len(pickle.dumps(plain)) / 20
    assert query(messages.loads(message)) == query(plain)
    assert not caplog.records


def test_an_edited_copy_of_a_graph_has_one_weight_for_each_edge():
    pytest.importorskip("networkx")
    plain = create_graph(0.01)
    assert plain.edges[0, 1] is plain.pred[1][0]  # this also caches networkx's own views
    frozen = dsm.freeze(plain, attributes=True)
    with pytest.raises(TypeError, match="exclude"):
        frozen.edges[0, 1]["weight"] = 9
    for graph in dsm.thaw(frozen), dsm.thaw(pickle.loads(pickle.dumps(frozen))), frozen.copy():
        graph.edges[0, 1]["weight"] = 9
        graph.add_edge(0, 5)
        assert (graph.pred[1][0], graph.succ[0][5]) == ({"weight": 9}, {})
    assert [*frozen.edges(data=True)] == [*plain.edges(data=True)]


def test_pycocotools_reads_an_absent_image_and_draws_a_thawed_annotation():
    pytest.importorskip("pycocotools")
    plain = create_coco(0.05)
    frozen = dsm.freeze(plain, attributes=True)
    assert frozen.imgToAnns[-1] == []
    assert frozen.getImgIds(catIds=[1, 2]) == plain.getImgIds(catIds=[1, 2])
    assert frozen.annToRLE(dsm.thaw(frozen.anns[3])) == plain.annToRLE(plain.anns[3])


def test_a_frame_in_a_dict_is_one_object_with_read_only_columns():
    pytest.importorskip("pandas")
    frames = dsm.freeze(create_frames(0.01), attributes=True)
    assert type(frames) is dict
    with pytest.raises(ValueError, match="read-only"):
        frames["orders"].iloc[0, 1] = 5


@pytest.mark.parametrize("dtype", ["string[pyarrow]", "str", "int64[pyarrow]", "double[pyarrow]"])
def test_arrow_columns_are_copied_once_and_only_with_their_own_rows(dtype):
    pandas, pyarrow = pytest.importorskip("pandas", "3"), pytest.importorskip("pyarrow", "22")
    column = pandas.Series([*range(100_000), None], dtype="Int64").astype(dtype)
    before = pyarrow.default_memory_pool().total_bytes_allocated()
    frozen = dsm.freeze(column)
    assert pyarrow.default_memory_pool().total_bytes_allocated() - before < 10_000
    assert len(dump_call(frozen)[0]) < 10_000
    for part in column, column[5:], column[5:9], column[:0], pandas.concat([column, column[:3]]):
        frozen = dsm.freeze(part)
        pandas.testing.assert_series_equal(frozen, part)
        assert frozen.array.__arrow_array__().get_total_buffer_size() < part.nbytes + 5000


def test_a_pydantic_model_keeps_its_fields():
    pydantic = pytest.importorskip("pydantic")

    class Catalog(pydantic.BaseModel):
        name: str
        prices: dict[int, int]

    plain = Catalog(name="a", prices=dict.fromkeys(range(1000), 1))
    frozen = dsm.freeze(plain, attributes=True)
    assert (type(frozen.prices), frozen.name) == (dsm.FrozenDict, "a")
    assert dsm.thaw(frozen) == plain
