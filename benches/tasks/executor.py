"""Tasks: round trips, many tiny tasks and a 1 MiB argument, in alternating rounds with peers.

The peers are `ProcessPoolExecutor` and `multiprocessing.Pool`, joblib with automatic batching, and
Ray. Each has two workers. In a chain, each task gets the future of the previous one, or its result
if the peer has no such futures. "Asleep" means that the pool was idle for two milliseconds before
the task. "Spins" means that the task immediately follows the previous result. The pause is not
timed.
"""

import contextlib
import importlib.util
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import partial

import numpy as np

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, one_round, ratio
from benches.harness.targets import Target
from benches.tasks._actors import actor_calls
from benches.tasks.array_arguments import ELEMENTS, first_of

WORKERS = 2
TRIPS = 20
PAUSE_S = 0.002
TINY = 1_000
MAPPED = 40_000  # automatic batches grow with the length of a map
ARRAYS = 5
LINKS = 200


def same(value: int) -> int:
    return value


def trips(ask: Callable, count: int, pause_s: float) -> Callable[[], tuple[float, float]]:
    """A contender: ns per round trip of `ask(n)`, pauses left out, twice."""

    def one_pass() -> float:
        taken = 0
        for number in range(count):
            time.sleep(pause_s)
            started = time.perf_counter_ns()
            ask(number)
            taken += time.perf_counter_ns() - started
        return taken / count

    return lambda: (one_pass(), one_pass())


def in_a_row(ask: Callable, argument: object, count: int) -> Callable:
    """A contender: ns per round trip of `ask(argument)`, one right after the other."""

    def loop(times: int) -> None:
        for _ in range(times):
            ask(argument)

    return one_round(lambda: (count,), loop, count)


@contextlib.contextmanager
def ray_tasks() -> Iterator[tuple[Callable, Callable] | str]:
    """Ray's remote versions of both functions, or why there are none."""
    if importlib.util.find_spec("ray") is None:
        yield "the package ray is not installed"
        return
    from benches.peers.local_ray import ray, start_ray

    try:
        start_ray(num_cpus=WORKERS, log_to_driver=False, object_store_memory=256 << 20)
    except Exception as error:
        yield f"ray did not start: {error}"
        return
    try:
        yield ray.remote(same), ray.remote(first_of)
    finally:
        ray.shutdown()


def many(rounds: int, pools: dict, remote: tuple | str) -> Findings:
    """Throughput of tiny tasks: one `submit` for each, and maps that send chunks."""

    def submit_each(pool: Executor) -> None:
        for future in [pool.submit(same, number) for number in range(TINY)]:
            future.result()

    def mapping(pool: Executor, **options: int) -> Callable:
        return one_round(tuple, lambda: list(pool.map(same, range(MAPPED), **options)), MAPPED)

    contenders = {name: one_round(tuple, partial(submit_each, pools[name]), TINY) for name in pools}
    contenders["dsm map"] = mapping(pools["dsm"])
    contenders["pool map"] = mapping(pools["pool"], chunksize=MAPPED // (4 * WORKERS))
    found = Findings()
    with contextlib.ExitStack() as opened:
        if importlib.util.find_spec("joblib") is None:
            found.unmeasured["tasks_joblib"] = "the package joblib is not installed"
        else:
            from joblib import Parallel, delayed

            parallel = opened.enter_context(Parallel(n_jobs=WORKERS))

            def with_joblib(items: range) -> None:
                parallel(delayed(same)(n) for n in items)

            contenders["joblib"] = one_round(lambda: (range(MAPPED),), with_joblib, MAPPED)
        if not isinstance(remote, str):
            contenders["ray"] = one_round(
                lambda: (range(TINY // 4),), lambda items: ray_map(remote[0], items), TINY // 4
            )
        taken = interleave(contenders, rounds)
    found.raw["ns_per_tiny_task"] = taken
    found.figures["tasks_pool"] = ratio(taken["pool"], taken["dsm"])
    found.figures["tasks_chunks"] = ratio(taken["pool map"], taken["dsm map"])
    if "joblib" in taken:
        found.figures["tasks_joblib"] = ratio(taken["joblib"], taken["dsm map"])
    if "ray" in taken:
        found.figures["tasks_ray"] = ratio(taken["ray"], taken["dsm"])
    return found


def ray_map(remote: Callable, items: range) -> list:
    import ray

    return ray.get([remote.remote(n) for n in items])


def chains(rounds: int, ours: Executor, standard: Executor, remote: tuple | str) -> Findings:
    """A chain of dependent tasks, from the first submission to the last result."""

    def chain(submit: Callable, get: Callable) -> Callable:
        def run(links: int) -> None:
            last = 1
            for _ in range(links):
                last = submit(last)
            assert get(last) == 1

        return one_round(lambda: (LINKS,), run, LINKS)

    contenders = {"dsm": chain(partial(ours.submit, same), lambda future: future.result())}
    contenders["pool"] = chain(lambda value: standard.submit(same, value).result(), same)
    if not isinstance(remote, str):
        import ray

        contenders["ray"] = chain(remote[0].remote, ray.get)
    found = Findings()
    taken = found.raw["ns_per_dependent_task"] = interleave(contenders, rounds)
    if isinstance(remote, str):
        found.unmeasured["task_chain_ray"] = f"Ray: {remote}"
    else:
        found.figures["task_chain_ray"] = ratio(taken["dsm"], taken["ray"])
    return found


def single(rounds: int, asks: dict[str, tuple[Callable, Callable]]) -> Findings:
    """Round trips of one task, and of one that gets an array."""
    array = np.ones(ELEMENTS)
    found = Findings()
    kinds = {
        "asleep": {name: trips(ask, TRIPS, PAUSE_S) for name, (ask, _) in asks.items()},
        "spinning": {name: in_a_row(ask, 1, TRIPS) for name, (ask, _) in asks.items()},
        "array": {name: in_a_row(ask, array, ARRAYS) for name, (_, ask) in asks.items()},
    }
    for kind, contenders in kinds.items():
        taken = interleave(contenders, rounds)
        found.raw[f"ns_per_task_{kind}"] = taken
        for rival in ("pool", "ray"):
            if kind == "array":
                if rival == "ray" and rival in taken:  # the pool: see array_arguments.py
                    found.figures["task_array_ray"] = ratio(taken["ray"], taken["dsm"])
            elif rival in taken:
                found.figures[f"task_{kind}_{rival}"] = ratio(taken["dsm"], taken[rival])
    return found


def tasks(rounds: int, with_ray: bool = True) -> Findings:
    """Measure all task rows, with new pools."""
    found = Findings()
    with contextlib.ExitStack() as opened:
        # The forking pool first, so that its workers are no copies of the others' threads.
        standard = opened.enter_context(ProcessPoolExecutor(WORKERS))
        list(standard.map(same, range(100)))
        plain = opened.enter_context(multiprocessing.Pool(WORKERS))
        cluster = opened.enter_context(dsm.Cluster(nodes=WORKERS))
        ours = opened.enter_context(cluster.executor())
        remote: tuple | str = "left out of a quick run"
        if with_ray:
            remote = opened.enter_context(ray_tasks())
        asks = {
            "dsm": (
                lambda n: ours.submit(same, n).result(),
                lambda a: ours.submit(first_of, a).result(),
            ),
            "plain": (lambda n: plain.apply(same, (n,)), lambda a: plain.apply(first_of, (a,))),
            "pool": (
                lambda n: standard.submit(same, n).result(),
                lambda a: standard.submit(first_of, a).result(),
            ),
        }
        if isinstance(remote, str):
            for name in ("tasks_ray", "task_asleep_ray", "task_spinning_ray", "task_array_ray"):
                found.unmeasured[name] = f"Ray: {remote}"
        else:
            asks["ray"] = tuple(lambda value, call=call: ray_map(call, (value,)) for call in remote)
        found.merge(single(rounds, asks))
        no_ray = remote if isinstance(remote, str) else None
        found.merge(actor_calls(rounds, cluster, in_a_row, no_ray))
        found.merge(chains(min(rounds, 5), ours, standard, remote))
        found.merge(many(rounds, {"dsm": ours, "pool": standard}, remote))
    return found


TARGETS = (
    Target("task_asleep_pool", "task round trip, worker asleep / ProcessPoolExecutor", 0.6, None),
    Target("task_spinning_pool", "task round trip, worker spins / ProcessPoolExecutor", 0.25, None),
    Target(
        "tasks_pool",
        "tiny tasks per second, one submit each / ProcessPoolExecutor",
        4.0,
        10.0,
        at_least=True,
    ),
    Target("tasks_joblib", "items of a map per second / joblib's batches", 1.0, 2.0, at_least=True),
    Target("task_asleep_ray", "task round trip, worker asleep / Ray", None, None),
    Target("task_spinning_ray", "task round trip, worker spins / Ray", None, None),
    Target("actor_call_ray", "actor call / Ray", 0.15, None),
    Target("tasks_ray", "tiny tasks per second, one submit each / Ray", None, None, at_least=True),
    Target("task_chain_ray", "chain of 200 dependent tasks / Ray", 0.15, None),
    Target(
        "task_array_ray", "task with a 1 MiB array: Ray / dsm_native", None, None, at_least=True
    ),
    Target(
        "tasks_chunks",
        "items of a map per second / ProcessPoolExecutor with chunks",
        None,
        None,
        at_least=True,
    ),
)


def measure(quick: bool) -> Findings:
    return tasks(rounds=2 if quick else 5, with_ray=not quick)
