"""`dsm_native.mp.Pipe` against the standard pipe, between a parent and its forked workers.

Each round has new pipes and workers, whose start is not timed. In the rows of single kinds of
message, one worker answers each request with that message. Where both pipes spend their time in the
same pickler or system calls, a tie is the best result, so those targets allow for noise.
"""

import contextlib
import importlib
import multiprocessing
import statistics
import time
from collections.abc import Callable
from functools import partial
from unittest import mock

import numpy as np

from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native import mp

TIME_LIMIT_S = 90
FORK = multiprocessing.get_context("fork")
NOISE = 1.1


def time_step(step: Callable[[], object], seconds: float) -> float:
    """Return the nanoseconds per call, after two untimed calls."""
    step()
    step()
    count, started = 0, time.perf_counter_ns()
    while True:
        step()
        count += 1
        if (elapsed := time.perf_counter_ns() - started) > seconds * 1e9:
            return elapsed / count


def answer(requests, send: Callable, create: Callable) -> None:
    message = create()
    for _ in iter(requests.recv, None):
        send(message)


def time_answers(create, module, seconds, *, workers=1, request=1, suffix="", duplex=True) -> float:
    """Return the nanoseconds in which each worker answers one request."""
    senders, receivers, processes = [], [], []
    for _ in range(workers):
        far, near = module.Pipe(duplex)
        reader, writer = (near, far) if duplex else module.Pipe(False)
        senders.append(near.send)
        receivers.append(getattr(reader, f"recv{suffix}"))
        arguments = far, getattr(writer, f"send{suffix}"), create
        processes.append(FORK.Process(target=answer, args=arguments, daemon=True))
        processes[-1].start()

    def step() -> list:
        for send in senders:
            send(request)
        return [receive() for receive in receivers]

    elapsed = time_step(step, seconds)
    for send, process in zip(senders, processes, strict=True):
        send(None)
        process.join()
    return elapsed


def time_commands(shape: tuple, module, seconds: float) -> float:
    message, command = (np.ones(shape, "u1"), 1.0, False, {}), ("step", np.int64(1))
    return time_answers(lambda: message, module, 2 * seconds, workers=4, request=command)


def time_gymnasium(module, seconds: float) -> float:
    from gymnasium import make
    from gymnasium.vector import async_vector_env

    with mock.patch.object(async_vector_env, "multiprocessing", module):  # the changed import
        games = async_vector_env.AsyncVectorEnv([partial(make, "CartPole-v1")] * 4, context="fork")
    with contextlib.closing(games):
        assert type(games.parent_pipes[0]) is type(module.Pipe()[0])
        games.reset(seed=1)
        return time_step(partial(games.step, np.array([0, 1, 0, 1])), 3 * seconds)


def time_tensors(module, seconds: float) -> float:
    return time_answers(partial(importlib.import_module("torch").ones, 1000), module, seconds)


def time_creation(module, seconds: float) -> float:
    return time_step(module.Pipe, seconds)


def answers(create: Callable, **options) -> Callable:
    return partial(time_answers, create, **options)


def list_records() -> list:
    return [{"id": n, "name": f"item {n}", "score": n / 7} for n in range(5000)]


COMMANDS = "four workers answer commands with arrays of"
# Each row has its label, its function, its target and its aim.
PROGRAMS = {
    "16": (f"{COMMANDS} 16 bytes", partial(time_commands, (16,)), 0.6, 0.35),
    "100k": (f"{COMMANDS} 100 kB", partial(time_commands, (210, 160, 3)), 0.9, 0.5),
    "900k": (f"{COMMANDS} 900 kB", partial(time_commands, (480, 640, 3)), 0.4, 0.2),
    "gymnasium": ("a step of four CartPoles in gymnasium", time_gymnasium, 0.9, 0.7),
}
ROWS = PROGRAMS | {
    "none": ("`None`", answers(lambda: None), 1, None),
    "tuple": ("a small tuple", answers(lambda: ("done", 7, 0.5)), 1, None),
    "error": ("an exception", answers(lambda: KeyError("a")), 1, None),
    "numbers": ("a list of 50,000 integers", answers(lambda: [*range(50_000)]), NOISE, 1),
    "records": ("a list of 5,000 dicts", answers(list_records), NOISE, 1),
    "mixed": ("that list and an exception", answers(lambda: [list_records(), OSError()]), NOISE, 1),
    "bytes": ("1 MB of bytes", answers(lambda: b"x" * 10**6), 1, None),
    "str": ("a string of 1 MB", answers(lambda: "x" * 10**6), 1, None),
    "raw_100": ("`send_bytes` of 100 bytes", answers(lambda: b"x" * 100, suffix="_bytes"), 1, None),
    "raw_1m": ("`send_bytes` of 1 MB", answers(lambda: b"x" * 10**6, suffix="_bytes"), 1, None),
    "16m": ("an array of 16 MB", answers(lambda: np.ones(2_000_000)), 1, None),
    "one_way": (
        "900 kB with `duplex=False`",
        answers(np.ones(112_500).copy, duplex=False),
        1,
        None,
    ),
    "strided": ("a strided array of 1 MB", answers(lambda: np.ones(250_000)[::2]), 1, None),
    "objects": ("an array of 5,000 dicts", answers(lambda: np.array(list_records())), NOISE, 1),
    "creation": ("creating and closing a pipe", time_creation, NOISE, 1),
    "tensor": ("a tensor", time_tensors, NOISE, 1),  # last, because PyTorch slows every fork
}
TARGETS = tuple(
    Target(f"mp_pipe_{name}", f"`mp.Pipe`: {what} / the standard pipe", must, aim)
    for name, (what, _, must, aim) in ROWS.items()
)


def measure(quick: bool) -> Findings:
    found = Findings()
    for target, (_, run, *_) in zip(TARGETS, ROWS.values(), strict=True):
        ours, peer = [], []
        turns = [(ours, mp), (peer, multiprocessing)]
        try:
            for _ in range(1 if quick else 11):
                turns.reverse()
                for times, module in turns:
                    times.append(run(module, 0 if quick else 0.05))
        except ModuleNotFoundError as error:
            found.unmeasured[target.name] = f"{error.name} is not installed"
            continue
        medians = (statistics.median(times) / 1000 for times in (ours, peer))
        note = "{:,.1f} µs against {:,.1f} µs".format(*medians)
        found.raw[target.name] = {"ours": ours, "peer": peer}
        found.figures[target.name] = ratio(ours, peer, note)
    return found
