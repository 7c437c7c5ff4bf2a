"""Programs that change only the import of `DataLoader`: their peak memory, and their CPU time.

Ours run in a default container. PyTorch's get all of /dev/shm, because most would fail otherwise.
"""

import resource
import textwrap
from collections import deque
from typing import Any

import dsm_native as dsm
from benches.harness import container
from benches.harness.rounds import Findings, Measurement, ratio
from benches.harness.targets import Target

IMPORTS = {
    "ours": "from dsm_native import freeze\nfrom dsm_native.torch import DataLoader",
    "standard": "from torch.utils.data import DataLoader\nfreeze = lambda value: value",
}
PRELUDE = """
import torch
torch.set_num_threads(1)
SCALE = 1 if QUICK else 16
WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}

class Samples:
    def __init__(self, count, load):
        self.count, self.load = count, load
    def __len__(self):
        return self.count
    def __getitem__(self, index):
        return self.load(index)
"""
PROGRAMS = {
    "loader_in_place": (
        "a loader that transforms 200 MB of frozen images in place",
        """
        images = freeze(torch.full((64 * SCALE, 3, 128, 128), 200.0))
        loader = DataLoader(Samples(len(images), lambda n: images[n].div_(2)), 32, **WORKERS)
        assert {batch.mean().item() for _ in range(3) for batch in loader} == {100}
        """,
    ),
    "loader_rebuilt": (
        "a loader that a library rebuilds, with batches of 38 MB",
        """
        samples = Samples(64 * SCALE, lambda _: torch.ones(3, 224, 224))
        loader = DataLoader(samples, 4 * SCALE, **WORKERS)
        names = "dataset batch_sampler num_workers collate_fn multiprocessing_context".split()
        loader = torch.utils.data.DataLoader(**{name: getattr(loader, name) for name in names})
        assert sum(batch.min() for batch in loader) == 16
        """,
    ),
    "loader_token_lists": (
        "a loader of token lists with frozen labels",
        """
        labels = freeze({"negative": 0, "positive": 1})
        rows = [([*range(1024)], labels["positive"]) for _ in range(256 * SCALE)]
        collate = lambda rows: torch.tensor([ids for ids, _ in rows])
        assert sum(map(len, DataLoader(rows, 32, collate_fn=collate, **WORKERS))) == len(rows)
        """,
    ),
    "loader_views": (
        "a loader of subclass slices, windows and expanded tensors",
        """
        class Image(torch.Tensor):
            pass
        table = torch.ones(512 * SCALE, 4096)
        def load(n):
            row = table[n]
            return row.as_subclass(Image), row.unfold(0, 2048, 1), row.expand(4096, -1)
        loader = DataLoader(Samples(4 * SCALE, load), None, **WORKERS)
        assert all(part[-1].min() == 1 for batch in loader for part in batch)
        """,
    ),
}
TOKEN_ROWS = {
    (is_frozen, workers): Target(
        f"loader_tokens_{'after' if is_frozen else 'before'}_{workers}",
        f"CPU time of an epoch of token lists, {workers} workers, "
        f"{'after' if is_frozen else 'before'} a freeze / PyTorch's",
        1.1,
        None,
    )
    for is_frozen in (False, True)
    for workers in (0, 2)
}
TARGETS = (
    *(container.declare_row(name, what) for name, (what, _) in PROGRAMS.items()),
    *TOKEN_ROWS.values(),
)
TIME_LIMIT_S = 300


def read_cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def compare_tokens(samples: list[Any], workers: int) -> Measurement:
    import torch

    from dsm_native.torch import DataLoader

    def collate(rows: list[Any]) -> Any:
        return torch.tensor([row["ids"] for row in rows])

    torch.set_num_threads(1)
    options = {"num_workers": workers, "multiprocessing_context": "fork" if workers else None}
    seconds: list[float] = []
    for kind in (DataLoader, torch.utils.data.DataLoader) * 11:
        start = read_cpu_seconds()
        deque(kind(samples, 32, collate_fn=collate, **options), 0)
        seconds.append(read_cpu_seconds() - start)
    note = f"{min(seconds[::2]) * 1e3:.0f} ms against {min(seconds[1::2]) * 1e3:.0f} ms"
    return ratio(seconds[::2], seconds[1::2], note)


def measure(quick: bool) -> Findings:
    scripts = {name: PRELUDE + textwrap.dedent(source) for name, (_, source) in PROGRAMS.items()}
    found = container.compare_scripts(scripts, quick, IMPORTS, confines_standard=False)
    samples = [{"ids": [*range(1024)], "label": 1} for _ in range(64 if quick else 1024)]
    for (is_frozen, workers), target in TOKEN_ROWS.items():
        if is_frozen:
            samples[0]["label"] = dsm.freeze({"negative": 0, "positive": 1})["positive"]
        found.figures[target.name] = compare_tokens(samples, workers)
    return found
