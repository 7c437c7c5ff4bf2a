"""Jobs for packages from PyPI: _published PACKAGE PEER SCALE WORKERS.

Each prints a digest of its result. The peer "ours" first runs the recipe of
docs/pools.md, and nothing else differs.
"""

import concurrent.futures
import hashlib
import io
import multiprocessing
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np

if sys.argv[2:3] == ["ours"]:
    import dsm_native.mp as mp

    multiprocessing.Pool = mp.Pool
    multiprocessing.Queue = mp.Queue
    multiprocessing.Pipe = mp.Pipe
    multiprocessing.get_context = mp.get_context
    concurrent.futures.ProcessPoolExecutor = mp.ProcessPoolExecutor


def run_dask(scale: float, workers: int) -> Any:
    import dask.array as da

    table = da.random.default_rng(1).random((int(20_000 * scale), 1000), chunks=(500, 1000))
    table = table.map_blocks(np.log1p, dtype=float)
    scores = (table - table.mean(axis=0)) / table.std(axis=0)
    return scores.max(axis=0).compute(scheduler="processes", num_workers=workers).tolist()


class PatchLoader:
    """Cuts batches of two random patches from a scan with two channels."""

    def set_thread_id(self, number: int) -> None:
        self.scan = np.random.default_rng(number).random((2, 96, 96, 96), "f4")

    def __next__(self) -> dict[str, np.ndarray]:
        corners = np.random.randint(32, size=(2, 3))
        patches = [self.scan[:, x : x + 64, y : y + 64, z : z + 64] for x, y, z in corners]
        return {"data": np.stack(patches)}


def run_batchgenerators(scale: float, workers: int) -> Any:
    sys.modules["torch"] = None  # it is optional, and its import would take as long as the job
    from batchgenerators.dataloading.multi_threaded_augmenter import MultiThreadedAugmenter
    from batchgenerators.transforms import abstract_transforms, color_transforms, spatial_transforms

    steps = [
        spatial_transforms.MirrorTransform(),
        color_transforms.BrightnessMultiplicativeTransform(),
        color_transforms.ContrastAugmentationTransform(),
    ]
    transform = abstract_transforms.Compose(steps)
    batches = MultiThreadedAugmenter(PatchLoader(), transform, workers, seeds=range(workers))
    return [float(next(batches)["data"].sum()) for _ in range(int(120 * scale))]


def compute_gaussian_likelihood(point: np.ndarray) -> float:
    return -0.5 * float(point @ point)


def transform_prior(cube: np.ndarray) -> np.ndarray:
    return 20 * cube - 10


def run_dynesty(scale: float, workers: int) -> Any:
    from dynesty import NestedSampler

    model, random = (compute_gaussian_likelihood, transform_prior, 3), np.random.default_rng(1)
    with multiprocessing.Pool(workers) as pool:
        sampler = NestedSampler(*model, nlive=200, pool=pool, queue_size=workers, rstate=random)
        sampler.run_nested(maxiter=None if scale == 1 else int(1000 * scale), print_progress=False)
    return sampler.results.logz.tolist()


def measure_similarity(pair: tuple[str, str]) -> float:
    from difflib import SequenceMatcher

    return SequenceMatcher(None, *pair).ratio()


def run_tqdm(scale: float, workers: int) -> Any:
    from tqdm.contrib.concurrent import process_map

    random = np.random.default_rng(1)
    pairs = [(random.bytes(40).hex(), random.bytes(40).hex()) for _ in range(int(5000 * scale))]
    return process_map(measure_similarity, pairs, max_workers=workers, chunksize=1)


def compute_pendulum_likelihood(parameters: np.ndarray) -> float:
    from scipy.integrate import solve_ivp

    def derive(time: float, state: np.ndarray) -> tuple[float, float]:
        return state[1], -parameters[0] * np.sin(state[0]) - parameters[1] * state[1]

    times = np.linspace(0, 30, 100)
    angles = solve_ivp(derive, (0, 30), (0.3, 0), t_eval=times, rtol=1e-6).y[0]
    return -5000 * np.sum((angles - 0.3 * np.cos(times) * np.exp(-0.05 * times)) ** 2)


def run_emcee(scale: float, workers: int) -> Any:
    from emcee import EnsembleSampler

    np.random.seed(1)
    with multiprocessing.Pool(workers) as pool:
        sampler = EnsembleSampler(16, 2, compute_pendulum_likelihood, pool=pool)
        sampler.run_mcmc(np.random.normal((1, 0.1), 0.01, (16, 2)), int(10 * scale))
    return sampler.get_chain().tolist()


def run_pylint(scale: float, workers: int) -> Any:
    import json

    from pylint.lint import Run
    from pylint.reporters.text import TextReporter

    files = sorted(map(str, Path(json.__file__).parent.glob("*.py" if scale == 1 else "s*.py")))
    options = [f"--jobs={workers}", f"--rcfile={os.devnull}", "--persistent=n"]
    output = io.StringIO()
    Run([*options, *files], TextReporter(output), exit=False)
    return output.getvalue()


def main(package: str, peer: str, scale: str, workers: str) -> None:
    result = globals()[f"run_{package}"](float(scale), int(workers))
    assert result, f"{package} returned nothing"
    print(hashlib.sha256(repr(result).encode()).hexdigest())


if __name__ == "__main__":
    main(*sys.argv[1:])
