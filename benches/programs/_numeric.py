"""Programs whose tasks call threaded libraries: _numeric PROGRAM PEER SCALE.

Each prints the sum of its results. Like a usual script, it imports its library at the top level.
"""

import sys
from collections.abc import Callable

import numpy as np

PROGRAM = sys.argv[1] if sys.argv[1:] else ""
if PROGRAM == "boosting":
    from sklearn.ensemble import HistGradientBoostingRegressor
elif PROGRAM == "clusters":
    from sklearn.cluster import KMeans
elif PROGRAM == "exponentials":
    from scipy.linalg import expm
elif PROGRAM == "transformer":
    import torch


def draw(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape)


def solve_least_squares(seed: int) -> float:
    table = draw(seed, 2000, 201)
    return np.linalg.lstsq(table[:, 1:], table[:, 0], rcond=None)[1][0]


def find_eigenvalue(seed: int) -> float:
    matrix = draw(seed, 400, 400)
    return np.linalg.eigh(matrix @ matrix.T)[0][-1]


def exponentiate(seed: int) -> float:
    return np.trace(expm(draw(seed, 400, 400) / 20))


def fit_trees(seed: int) -> float:
    features = draw(seed, 4000, 20)
    target = np.sin(features[:, 0]) + features[:, 1] * features[:, 2]
    model = HistGradientBoostingRegressor(max_iter=30, random_state=seed)
    return model.fit(features, target).score(features, target)


def find_clusters(seed: int) -> float:
    return KMeans(20, n_init=1, max_iter=30, random_state=seed).fit(draw(seed, 10_000, 30)).inertia_


def encode(seed: int) -> float:
    torch.manual_seed(seed)
    layer = torch.nn.TransformerEncoderLayer(256, 4, 1024, batch_first=True).eval()
    with torch.no_grad():
        return layer(torch.randn(16, 128, 256)).abs().mean().item()


JOBS = {
    "least_squares": (solve_least_squares, 96),
    "eigenvalues": (find_eigenvalue, 96),
    "exponentials": (exponentiate, 80),
    "boosting": (fit_trees, 12),
    "clusters": (find_clusters, 24),
    "transformer": (encode, 32),
}


def limit_threads() -> None:
    from threadpoolctl import threadpool_limits

    threadpool_limits(1)
    if PROGRAM == "transformer":
        torch.set_num_threads(1)


def run_tasks(peer: str, task: Callable[[int], float], seeds: range) -> list[float]:
    if peer == "joblib":
        from joblib import Parallel, delayed

        return Parallel(n_jobs=-1)(map(delayed(task), seeds))
    if peer in ("standard", "limited"):
        import multiprocessing as mp

        options = {} if peer == "standard" else {"initializer": limit_threads}
    else:
        import dsm_native.mp as mp

        options = {}
    with mp.get_context("forkserver" if peer == "forkserver" else "fork").Pool(**options) as pool:
        return pool.map(task, seeds)


if __name__ == "__main__":
    function, count = JOBS[PROGRAM]
    print(sum(run_tasks(sys.argv[2], function, range(max(2, int(count * float(sys.argv[3])))))))
