"""Complete programs that use a pool: _programs PROGRAM PEER METHOD SCALE WORKERS.

Each prints a checksum of its result. The two peers run the same code, except for the import of the
pool, one call of `freeze` in `classify_points`, and the file that `price_orders` opens. That
program reads the folder that `PROGRAM_DATA` names, and the others generate their input.
"""

import importlib
import os
import pickle
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

model: Any = None
catalog: Any = None


def set_model(value: Any) -> None:
    global model
    model = value


def predict(points: np.ndarray) -> np.ndarray:
    return model.predict(points)


def classify_points(create_pool: Callable[..., Any], scale: float, ours: bool) -> float:
    from sklearn.neighbors import KNeighborsClassifier

    random, count = np.random.default_rng(1), int(125_000 * scale)
    fitted = KNeighborsClassifier().fit(random.random((count, 100)), np.arange(count) % 10)
    if ours:
        from dsm_native import freeze

        fitted = freeze(fitted)
    with create_pool(set_model, (fitted,)) as pool:
        return np.sum(pool.map(predict, random.random((8, 50, 100))))


def filter_images(create_pool: Callable[..., Any], scale: float, ours: bool) -> float:
    from scipy.ndimage import sobel

    images = np.random.default_rng(1).random((int(100 * scale), 480, 640), "f4")
    with create_pool() as pool:
        return sum(edges.max() for edges in pool.imap(sobel, images))


def add_features(group: Any) -> Any:
    return group.assign(average=group.price.rolling(20).mean(), total=group.volume.cumsum())


def transform_groups(create_pool: Callable[..., Any], scale: float, ours: bool) -> float:
    import pandas as pd

    count = int(2_000_000 * scale)
    trades = pd.DataFrame(np.random.default_rng(1).random((count, 2)), columns=["price", "volume"])
    trades["stock"] = np.arange(count) % 200
    with create_pool() as pool:
        groups = pool.map(add_features, [group for _, group in trades.groupby("stock")])
    return pd.concat(groups).sum().sum()


def solve_oscillator(damping: float) -> float:
    from scipy.integrate import solve_ivp

    def derive(time: float, state: np.ndarray) -> tuple[float, float]:
        position, speed = state
        return speed, damping * (1 - position**2) * speed - position

    return solve_ivp(derive, (0, 50), (2, 0)).y[0, -1]


def solve_equations(create_pool: Callable[..., Any], scale: float, ours: bool) -> float:
    with create_pool() as pool:
        return sum(pool.map(solve_oscillator, np.linspace(1, 3, int(100 * scale))))


def set_catalog(value: Any) -> None:
    global catalog
    catalog = value


def price_order(order: np.ndarray) -> int:
    products = (catalog[f"product {number}"] for number in order.tolist())
    return sum(product["cents"] for product in products if sum(product["stock"]))


def price_orders(create_pool: Callable[..., Any], scale: float, ours: bool) -> float:
    source = Path(os.environ["PROGRAM_DATA"], "catalog.pickle")

    def load() -> Any:
        return pickle.loads(source.read_bytes())

    if ours:
        from dsm_native import open_frozen

        products = open_frozen(source.with_suffix(".frozen"), build=load, sources=[source])
    else:
        products = load()
    orders = np.random.default_rng(1).integers(len(products), size=(int(5000 * scale), 20))
    with create_pool(set_catalog, (products,)) as pool:
        return sum(pool.map(price_order, orders))


PROGRAMS = {
    "catalog": (price_orders, "numpy"),
    "model": (classify_points, "sklearn.neighbors"),
    "images": (filter_images, "scipy.ndimage"),
    "groups": (transform_groups, "pandas"),
    "equations": (solve_equations, "scipy.integrate"),
}


def main(name: str, peer: str, method: str, scale: str, workers: str) -> None:
    program, library = PROGRAMS[name]
    imports = ["dsm_native.mp" if peer == "ours" else "multiprocessing", library]
    mp, _ = map(importlib.import_module, imports)
    mp.set_forkserver_preload(imports)  # otherwise each worker imports the library again
    print(program(partial(mp.get_context(method).Pool, int(workers)), float(scale), peer == "ours"))


if __name__ == "__main__":
    main(*sys.argv[1:])
