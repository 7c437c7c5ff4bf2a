"""The CPU time of calls on the containers of `mp.Manager`, beside the standard manager's.

The standard time includes that of its server. Each row is the worst of several kinds of data:
numbers, records under string keys, and named tuples. Values of 2 kB count too, except in the calls
for which they have a row of their own. Run this module to print every kind.
"""

import gc
import multiprocessing
import time
from multiprocessing.managers import SyncManager
from typing import Any, NamedTuple

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native import mp

CALLS = {  # in this order, with the must of those that fill, read, update or clear
    "dict_fill": ("d = manager.dict(items)", 5),
    "dict_copy": ("d.copy()", 5),
    "dict_keys": ("d.keys()", 5),
    "dict_overwrite": ("d.update(items)", 5),
    "dict_batches": ("for batch in batches: d.update(batch)", 5),
    "dict_clear": ("d.clear()", 5),
    "dict_update": ("d.update(items)  # when empty", 5),
    "dict_single": ("for key in few: d[key] = d[key]", 1),
    "list_fill": ("l = manager.list(values)", 5),
    "list_copy": ("l[:]", 5),
    "list_count": ("l.count(absent)", None),
    "list_contains": ("absent in l", None),
    "list_index": ("l.index(values[-1])", None),
    "list_remove": ("l.remove(values[-1])", None),
    "list_extend": ("l.extend(values)", 5),
    "list_reverse": ("l.reverse()", None),
    "list_thin": ("del l[::2]", None),
    "list_clear": ("del l[:]", 5),
    "set_fill": ("s = manager.set(keys)", 5),
    "set_superset": ("s.issuperset(keys)", None),
    "set_intersection": ("s.intersection([keys[0], 'absent'])", None),
}
LARGE_ROWS = ("dict_clear", "list_count", "list_thin", "list_clear")
TARGETS = (
    *(
        Target(f"mp_manager_{name}", f"`mp.Manager`, CPU time of `{call}` / standard", must, None)
        for name, (call, must) in CALLS.items()
    ),
    *(
        Target(
            f"mp_manager_large_{name}",
            f"`mp.Manager`, CPU time of `{CALLS[name][0]}` on values of 2 kB / standard",
            CALLS[name][1],
            None,
        )
        for name in LARGE_ROWS
    ),
    Target("mp_manager_all", "`mp.Manager`, CPU time of all bounded bulk calls / standard", 5, 1),
    Target("mp_manager_memory", "`mp.Manager`, peak memory of these calls / standard", None, None),
)


class Point(NamedTuple):
    number: int
    name: str


class StandardManager(SyncManager):
    """The standard manager, which has sets of its own only from Python 3.14."""


if not hasattr(SyncManager, "set"):
    StandardManager.register("set", set)


def read_cpu_seconds() -> float:
    """Return the CPU time of this process and of its running children."""
    clocks = [~child.pid << 3 | 2 for child in multiprocessing.active_children()]  # as in Linux
    return time.process_time() + sum(map(time.clock_gettime, clocks))


def time_calls(module: Any, items: dict) -> dict[str, float]:
    seconds = {}
    context = module.get_context("fork")
    with context.Manager() if module is mp else StandardManager(ctx=context) as manager:
        *values, absent = items.values()
        names = {"manager": manager, "items": items, "values": values, "absent": absent}
        names["keys"] = [*items]
        names["few"] = [*items][::50]
        names["batches"] = [dict([*items.items()][start::50]) for start in range(50)]
        for name, (call, _) in CALLS.items():
            gc.collect()
            start = read_cpu_seconds()
            exec(call, names)
            seconds[name] = read_cpu_seconds() - start
        assert names["d"].copy() == items
    return seconds | {"all": sum(seconds[name] for name in CALLS if CALLS[name][1] == 5)}


def measure(quick: bool) -> Findings:
    found, numbers, modules = Findings(), range(100 if quick else 50_000), (mp, multiprocessing)
    kinds = {
        "numbers": {n: n / 7 for n in numbers},
        "large": {n: f"{n:<2000}" for n in numbers[:10_000]},
        "named tuples": {(n, n / 7): Point(n, f"item {n}") for n in numbers[:20_000]},
        "records": {f"key {n}": {"id": n, "name": f"item {n}", "score": n / 7} for n in numbers},
    }
    for kind, items in kinds.items():
        rounds = [[time_calls(one, items) for one in modules] for _ in range(2 if quick else 3)]
        for name in [*CALLS, "all"]:
            ours, peer = ([turn[side][name] for turn in rounds] for side in (0, 1))
            found.raw[f"mp_manager_{name}: {kind}"] = {"ours": ours, "peer": peer}
            figure = ratio(ours, peer, kind)
            if kind == "large" and name in LARGE_ROWS:
                found.figures[f"mp_manager_large_{name}"] = figure
            elif figure.value > found.figures.setdefault(f"mp_manager_{name}", figure).value:
                found.figures[f"mp_manager_{name}"] = figure
    peaks = (
        [peak_memory.measure_call(time_calls, one, items) for _ in range(2)] for one in modules
    )
    found.figures["mp_manager_memory"] = peak_memory.compare(*peaks)
    return found


if __name__ == "__main__":
    for title, row in measure(False).raw.items():
        print(f"{title:44}{ratio(*row.values()).value:7.2f} ×{min(row['ours']) * 1000:8.1f} ms")
