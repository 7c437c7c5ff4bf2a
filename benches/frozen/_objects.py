"""Objects of five libraries at any scale, and a job that queries each in its usual way."""

import contextlib
import io
import random
from collections.abc import Callable
from functools import cache
from typing import Any


def create_graph(scale: float) -> Any:
    import networkx as nx

    count, dice, graph = int(60_000 * scale), random.Random(1), nx.DiGraph()
    graph.add_weighted_edges_from(
        (node, (node + step) % count, 1 + dice.random())
        for node in range(count)
        for step in (-1, 1, -97, 97)
    )
    return graph


def query_graph(graph: Any) -> Any:
    import networkx as nx

    starts = random.Random(2).choices(range(len(graph)), k=100)
    pairs = [(start, (start + 97 * 20 + 20) % len(graph)) for start in starts]
    return [nx.shortest_path(graph, *pair, weight="weight") for pair in pairs]


@cache
def create_texts(count: int, seed: int) -> list[str]:
    dice = random.Random(seed)
    words = [f"word{number}" for number in range(20_000)]
    weights = [1 / rank for rank in range(1, len(words) + 1)]
    stream = dice.choices(words, weights, k=50 * count)
    return [" ".join(stream[start : start + 50]) for start in range(0, len(stream), 50)]


def create_pipeline(scale: float) -> Any:
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.naive_bayes import MultinomialNB
    from sklearn.pipeline import make_pipeline

    texts = create_texts(int(12_000 * scale), 1)
    pipeline = make_pipeline(TfidfVectorizer(ngram_range=(1, 2)), MultinomialNB())
    return pipeline.fit(texts, [len(text) % 2 for text in texts])


def query_pipeline(pipeline: Any) -> Any:
    return pipeline.predict_proba(create_texts(1500, 2)).round(9).tolist()


def create_coco(scale: float) -> Any:
    from pycocotools.coco import COCO

    count, dice, coco = int(10_000 * scale), random.Random(1), COCO()
    coco.dataset = {
        "categories": [{"id": n, "name": f"kind {n}", "supercategory": "all"} for n in range(80)],
        "images": [
            {"id": n, "file_name": f"{n}.jpg", "width": 640, "height": 480} for n in range(count)
        ],
        "annotations": [
            {"id": n, "image_id": dice.randrange(count), "category_id": n % 80, "iscrowd": 0,
             "area": dice.random(), "bbox": [99 * dice.random() for _ in range(4)],
             "segmentation": [[99 * dice.random() for _ in range(16)]]}
            for n in range(7 * count)
        ],
    }  # fmt: skip
    with contextlib.redirect_stdout(io.StringIO()):
        coco.createIndex()
    return coco


def query_coco(coco: Any) -> Any:
    found = []
    for image in random.Random(2).choices(coco.getImgIds(), k=20_000):
        notes = coco.loadAnns(coco.getAnnIds(imgIds=image, iscrowd=False))
        boxes = [(note["category_id"], note["bbox"][2] * note["bbox"][3]) for note in notes]
        found.append((coco.loadImgs(image)[0]["file_name"], boxes))
    return found


class Captions:
    """A map-style data set of PyTorch, with records and a vocabulary."""

    def __init__(self, texts: list[str]) -> None:
        self.samples = [
            {"file": f"images/{number}.jpg", "label": number % 10, "words": text.split()[:12]}
            for number, text in enumerate(texts)
        ]
        words = sorted({word for sample in self.samples for word in sample["words"]})
        self.vocabulary = {word: number for number, word in enumerate(words)}

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> Any:
        import torch

        sample = self.samples[index]
        return torch.tensor([self.vocabulary[word] for word in sample["words"]]), sample["label"]


def create_data_set(scale: float) -> Any:
    from torch.utils.data import Subset

    captions = Captions(create_texts(int(60_000 * scale), 1))
    return Subset(captions, random.Random(1).sample(range(len(captions)), len(captions) // 3))


def query_data_set(data_set: Any) -> Any:
    from torch.utils.data import DataLoader

    return [(int(words.sum()), int(labels.sum())) for words, labels in DataLoader(data_set, 64)]


def create_frames(scale: float) -> Any:
    import numpy as np
    import pandas as pd

    numbers = np.arange(int(1_000_000 * scale))
    orders = pd.DataFrame({"user": numbers % 1000, **dict.fromkeys("abcdefgh", numbers / 7)})
    users = pd.DataFrame({"score": numbers[::100]}, index=[f"user {n}" for n in numbers[::100]])
    return {"orders": orders, "users": users}


def query_frames(frames: Any) -> Any:
    names = random.Random(2).choices(frames["users"].index.tolist(), k=5000)
    scores = [int(frames["users"].loc[name, "score"]) for name in names]
    return scores, [float(frames["orders"].a.iloc[start : start + 99].sum()) for start in scores]


OBJECTS: dict[str, tuple[str, Callable[[float], Any], Callable[[Any], Any]]] = {
    "graph": ("a networkx graph", create_graph, query_graph),
    "pipeline": ("a TF-IDF pipeline", create_pipeline, query_pipeline),
    "coco": ("an index of pycocotools", create_coco, query_coco),
    "data_set": ("a PyTorch data set", create_data_set, query_data_set),
    "frames": ("a dict of frames", create_frames, query_frames),
}
