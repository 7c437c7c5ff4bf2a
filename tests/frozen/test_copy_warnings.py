"""Each way to share an object reports if it shares little, with a remedy that works."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import numpy as np
import pytest

import dsm_native as dsm

COUNT = 300_000
FORK = "before the workers fork"
OPTION = "attributes=True"


class Forest:
    """Copies its large array when it is unpickled, and retains a small one."""

    def __init__(self):
        self.nodes, self.classes = np.ones(COUNT), np.arange(3)

    def __setstate__(self, state):
        self.nodes, self.classes = state["nodes"].copy(), state["classes"]


class DatedForest(Forest):
    """Has a dtype that needs pickle instead of a record."""

    def __init__(self):
        self.nodes, self.classes = np.ones(COUNT, "M8[s]"), np.arange(3)


class Booster:
    """Pickles native memory as bytes."""

    def __getstate__(self):
        return {"model": bytes(8 * COUNT)}


class Tokenizer:
    """Loses an attribute whenever it is pickled, which a diagnosis must not do to a result."""

    def __init__(self):
        self.steps, self.log = [SimpleNamespace(ids=[*range(COUNT)])], "open"

    def __getstate__(self):
        vars(self).pop("log", None)
        return vars(self)

    def __setstate__(self, state):
        vars(self).update(state, log="open")


class Pretrained:
    def __init__(self):
        self.weights = np.ones(COUNT)


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    monkeypatch.setattr("dsm_native._base.log._reported", {})
    monkeypatch.setattr("dsm_native._frozen.copies._checked_lengths", {})
    monkeypatch.setattr("dsm_native._frozen.copy_warnings._searches", {})


@pytest.fixture(params=["freeze", "item", "file", "region", "cache", "loader"])
def share(request, shared, region, tmp_path):
    def share_value(value, **options):
        if request.param == "freeze":
            return dsm.freeze(value, **options)
        if request.param == "item":
            return dsm.freeze({"model": value}, **options)["model"]
        if request.param == "file":
            path = tmp_path / "model"
            return dsm.open_frozen(path, build=lambda: value, allow_pickle=True, **options)
        value = dsm.freeze(value, **options) if options else value
        store = region if request.param == "region" else shared.cache("all", load=lambda _: value)
        store.clear()
        if request.param != "loader":
            store["model"] = value
        return store.view("model")

    return share_value


@pytest.mark.parametrize("kind", [Forest, DatedForest, Booster])
def test_model_with_its_own_memory_is_referred_to_a_fork(share, kind, caplog):
    for _ in range(2):
        assert type(share(kind())) is kind
    (message,) = caplog.messages
    assert kind.__name__ in message
    assert FORK in message
    assert OPTION not in message


def test_model_with_large_containers_is_referred_to_attributes(share, caplog):
    result = share(original := Tokenizer())
    assert result is original or result.log == "open"
    assert OPTION in caplog.text
    caplog.clear()
    model = share(SimpleNamespace(steps=Tokenizer().steps), attributes=True)
    assert type(model.steps[0].ids) is dsm.FrozenList
    assert not caplog.records


def test_containers_of_instances_are_not_referred_to_attributes(share, caplog):
    share(SimpleNamespace(rows=[SimpleNamespace(text=f"{n:999}") for n in range(2000)]))
    assert "without mutable instances" in caplog.text
    assert OPTION not in caplog.text


@pytest.mark.parametrize("library", ["numpy", "pandas", "pyarrow", "scipy.sparse", "torch"])
def test_shared_objects_are_not_reported(share, library, caplog):
    module, numbers = pytest.importorskip(library), np.arange(COUNT)
    create = {
        "numpy": lambda: (numbers.reshape(3, -1).T, numbers[:0]),
        "pandas": lambda: module.DataFrame({"number": numbers}),
        "pyarrow": lambda: module.table({"number": numbers}),
        "scipy.sparse": lambda: module.csr_array((numbers, numbers[::-1].copy(), [0, COUNT])),
        "torch": lambda: module.from_numpy(numbers),
    }
    share(SimpleNamespace(data=create[library]()))
    assert not caplog.records


def test_item_that_is_mostly_a_pickle_is_reported_without_loading_it(monkeypatch, caplog):
    monkeypatch.setattr(Tokenizer, "__setstate__", lambda *_: pytest.fail("it was loaded"))
    dsm.freeze([SimpleNamespace(tokenizer=Tokenizer(), weights=np.ones(10_000))])
    assert OPTION in caplog.text


@pytest.mark.parametrize("stream", [list, dict])
def test_stream_is_not_referred_to_the_option_that_it_refuses(stream, tmp_path, caplog):
    dsm.save_frozen(tmp_path / "models", iter([("name", Tokenizer())]), stream=stream)
    assert "cannot share a large Tokenizer" in caplog.text
    assert OPTION not in caplog.text


@pytest.mark.parametrize("attributes", [False, True])
def test_kd_tree_is_referred_to_a_file(attributes, tmp_path, caplog):
    tree = pytest.importorskip("scipy.spatial").KDTree(np.random.default_rng(1).random((60_000, 3)))
    opened = dsm.open_frozen(tmp_path / "tree", build=lambda: tree, allow_pickle=True)
    assert not opened.data.flags.writeable
    assert not caplog.records
    dsm.freeze(tree, attributes=attributes)
    assert "open_frozen() in each worker" in caplog.text


def test_view_above_the_bound_of_its_cache_is_reported(shared, caplog):
    cache = shared.cache("small", load=np.ones, max_bytes="1M")
    cache.view(10), cache.view(10_000)
    assert not caplog.records
    assert cache.view(COUNT).sum() == COUNT
    assert "raise max_bytes" in caplog.text


@pytest.mark.parametrize("wrap", [lambda it: it, lambda it: {"model": it}], ids=["alone", "item"])
def test_stored_model_of_transformers_is_reported(wrap, region, tmp_path, monkeypatch, caplog):
    """test_real_models.py uses the library itself."""
    library = SimpleNamespace(PreTrainedModel=Pretrained)
    monkeypatch.setitem(sys.modules, "transformers.modeling_utils", library)
    dsm.save_frozen(tmp_path / "weights", wrap(SimpleNamespace(**vars(Pretrained()))))
    assert not caplog.records
    region["model"] = value = wrap(Pretrained())
    dsm.save_frozen(tmp_path / "model", value)
    region.view("model")
    assert ["state_dict" in message for message in caplog.messages] == [True, True]
