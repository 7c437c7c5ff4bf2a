"""Runs one kind of model from the table in docs/frozen.md: `python model_kinds.py KIND`.

Three workers use it in the advised way, and three others use private copies. Both must give the
parent's result, and the first must need less than half of the private memory.
"""

from __future__ import annotations

import gc
import logging
import pickle
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle
import numpy as np

import dsm_native as dsm
import dsm_native.mp as mp

WORKERS = 3
MINI_LM = "sentence-transformers/all-MiniLM-L6-v2"
random = np.random.default_rng(1).random


class Case(NamedTuple):
    model: Any
    use: Callable[[Any], Any]
    way: str | Callable[[], Any]  # "freeze", "attributes", "fork", or a loader for each worker
    load_copy: Callable[[], Any] | None = None  # by default, from a pickle


def create_predictor(model, shape, way, *outputs):
    points = random(shape)
    sample = points[:4].copy()
    model.fit(points, random((len(points), *outputs)))
    return Case(model, lambda model: model.predict(sample), way)


def build_linear():
    from sklearn.linear_model import Ridge

    return create_predictor(Ridge(), (10, 10_000), "freeze", 1000)


def build_neighbors():
    from sklearn.neighbors import KNeighborsRegressor

    return create_predictor(KNeighborsRegressor(), (100_000, 100), "freeze")


def build_perceptron():
    from sklearn.neural_network import MLPRegressor

    return create_predictor(MLPRegressor(hidden_layer_sizes=999, max_iter=1), (9, 4000), "freeze")


def build_text_pipeline():
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import Ridge
    from sklearn.pipeline import make_pipeline

    text = " ".join(f"word{number}" for number in range(400_000))
    model = make_pipeline(TfidfVectorizer(), Ridge()).fit([text, "tea"], [0, 1])
    return Case(model, lambda model: model.predict(["word7 tea"]), "attributes")


def build_torch():
    import torch

    model = torch.nn.Linear(5000, 5000).eval()
    return Case(model, lambda model: model(torch.ones(5000)).tolist(), "freeze")


def build_transformers():
    import torch
    from transformers import AutoModel

    def use(model):
        return model(torch.tensor([[101, 7592, 102]])).pooler_output.tolist()

    load = partial(AutoModel.from_pretrained, MINI_LM)
    return Case(load(), use, partial(load, local_files_only=True))


def build_sentence_transformers():
    from sentence_transformers import SentenceTransformer

    name = "sentence-transformers/all-mpnet-base-v2"  # its weights outweigh its tokenizer
    load = partial(SentenceTransformer, name, device="cpu")
    return Case(load(), lambda model: model.encode("tea"), partial(load, local_files_only=True))


def build_forest():
    from sklearn.ensemble import RandomForestRegressor

    return create_predictor(RandomForestRegressor(30), (30_000, 1), "fork")


def build_lightgbm():
    from lightgbm import LGBMRegressor

    model = LGBMRegressor(num_leaves=2000, min_child_samples=1, n_estimators=150, verbose=-1)
    return create_predictor(model.set_params(n_jobs=1), (10_000, 2), "fork")


def build_xgboost():
    from xgboost import XGBRegressor

    model = XGBRegressor(max_depth=30, learning_rate=0.01, reg_lambda=0, n_estimators=60, n_jobs=1)
    return create_predictor(model, (20_000, 2), "fork")


def build_faiss():
    import faiss

    index, sample = faiss.IndexFlatL2(100), random((2, 100), "f4")
    index.add(random((200_000, 100), "f4"))
    faiss.write_index(index, "index.faiss")

    def load():
        return faiss.read_index("index.faiss", faiss.IO_FLAG_MMAP_IFC)

    return Case(index, lambda index: index.search(sample, 3)[1], load)


def build_kd_tree():
    from scipy.spatial import KDTree

    sample = random((100, 8))
    return Case(KDTree(random((1_000_000, 8))), lambda tree: tree.query(sample)[1], "fork")


def build_kd_tree_file():
    case = build_kd_tree()
    dsm.save_frozen("tree.frozen", case.model)
    return case._replace(way=partial(dsm.open_frozen, "tree.frozen", allow_pickle=True))


def build_spacy():
    import spacy
    from spacy.vectors import Vectors

    model = spacy.blank("en")
    keys = [model.vocab.strings.add(f"word{number}") for number in range(60_000)]
    model.vocab.vectors = Vectors(data=random((len(keys), 300), "f4"), keys=keys)
    model.add_pipe("ner").add_label("CITY")
    model.initialize()
    return Case(model, lambda model: model("word7 word9").vector, "fork")


def build_onnx():
    import onnxruntime
    from huggingface_hub import hf_hub_download

    onnxruntime.disable_telemetry_events()
    path = hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")

    def load():
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        return onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])

    def use(session):
        return session.run(None, {it.name: np.ones((1, 4), "i8") for it in session.get_inputs()})

    return Case(load(), use, "fork", load)


def build_pandas():
    import pandas as pd

    return Case(pd.DataFrame(random((500_000, 20))), lambda frame: frame[3].sum(), "freeze")


def build_polars():
    import polars as pl

    frame = pl.DataFrame({"price": random(20_000_000)})
    return Case(frame, lambda frame: frame["price"].sum(), "freeze")


def build_arrow():
    import pyarrow as pa

    table = pa.table({"price": random(20_000_000)})
    return Case(table, lambda table: table["price"].to_numpy().sum(), "freeze")


def build_sparse():
    from scipy.sparse import csr_array

    return Case(csr_array(random((2500, 2500))), lambda matrix: matrix @ np.ones(2500), "freeze")


def build_geopandas():
    import geopandas

    circles = geopandas.points_from_xy(*random((2, 40_000))).buffer(0.01)
    return Case(geopandas.GeoDataFrame(geometry=circles), lambda frame: frame.area.sum(), "fork")


KINDS = {name[6:]: build for name, build in [*globals().items()] if name.startswith("build_")}


def start_worker(model, functions, barrier):
    global state
    gc.freeze()  # a collection would copy the pages of the imported libraries
    load, use = pickle.loads(functions)
    state = load() if load else model, use, barrier


def measure_worker(_):
    model, use, barrier = state
    result = use(model)
    barrier.wait(200)  # a page counts as shared once two processes map it
    words = Path("/proc/self/smaps_rollup").read_text().split()
    barrier.wait(200)
    return result, int(words[words.index("Private_Dirty:") + 1]) * 1024


def measure_pool(case, model, load):
    """Return the most private bytes of a worker, and check its result."""
    expected = case.use(case.model)
    context = mp.get_context("fork" if case.way == "fork" else "forkserver")
    context.set_forkserver_preload(["dsm_native.mp", type(case.model).__module__])
    arguments = model, cloudpickle.dumps((load, case.use)), context.Barrier(WORKERS)
    with context.Pool(WORKERS, start_worker, arguments, threads_per_worker=1) as pool:
        answers = pool.map(measure_worker, range(WORKERS), 1)
    for result, _ in answers:
        np.testing.assert_allclose(result, expected, atol=1e-4)
    return max(size for _, size in answers)


def load_pickle():
    with open("model.pickle", "rb") as file:
        return pickle.load(file)


def check_kind(kind):
    logging.getLogger("dsm_native").addFilter((logged := []).append)
    case = KINDS[kind]()
    if callable(case.way):
        advised = measure_pool(case, None, case.way)
    elif case.way == "fork":
        advised = measure_pool(case, case.model, None)
    else:
        frozen = dsm.freeze(case.model, attributes=case.way == "attributes")
        advised = measure_pool(case, frozen, None)
    assert not logged, logged[0].getMessage()
    if case.load_copy is None:
        Path("model.pickle").write_bytes(pickle.dumps(case.model))
    copied = measure_pool(case, None, case.load_copy or load_pickle)
    Path("model.pickle").unlink(missing_ok=True)
    print(f"{kind}: {advised / 1e6:.0f} MB per worker, and {copied / 1e6:.0f} MB with a copy")
    assert advised < copied / 2


if __name__ == "__main__":
    check_kind(sys.argv[1])
