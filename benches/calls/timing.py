"""Turns the statement of a row into a loop, and times it."""

import ast
import time
from collections.abc import Callable

from benches.calls.subjects import FACTORIES, Subjects

Loop = Callable[[int], dict]


def _bind(statement: str, subjects: Subjects) -> dict:
    """Return the globals of a statement: the subjects that it names."""
    used = {node.id for node in ast.walk(ast.parse(statement)) if isinstance(node, ast.Name)}
    return {name: subjects[name] for name in sorted(used & FACTORIES.keys())}


def awaits(statement: str) -> bool:
    """Return whether the statement can run only in a coroutine."""
    nodes = ast.walk(ast.parse(statement))
    return any(isinstance(node, ast.Await | ast.AsyncWith) for node in nodes)


def compile_loop(statement: str, subjects: Subjects) -> Loop:
    """Return a function that runs the statement some times, and returns its variables."""
    scope = _bind(statement, subjects)
    header = "async def" if awaits(statement) else "def"
    exec(f"{header} loop(count):\n for _ in range(count):\n  {statement}\n return locals()", scope)
    if not awaits(statement):
        return scope["loop"]
    runner = subjects["runner"]
    return lambda count: runner.run(scope["loop"](count))


def compile_call(statement: str, subjects: Subjects) -> Callable[[], None]:
    """Return a function that runs a statement without `await` once."""
    scope = _bind(statement, subjects)
    exec(f"def call():\n {statement}", scope)
    return scope["call"]


def time_batch(loop: Loop, count: int) -> float:
    start = time.perf_counter()
    loop(count)
    return time.perf_counter() - start


def calibrate(loop: Loop, seconds: float) -> tuple[int, float]:
    """Return a number of calls that takes at least `seconds`, and the time that they took."""
    count = 1
    while (elapsed := time_batch(loop, count)) < seconds:
        count = min(count * 10, int(count * 1.3 * seconds / elapsed) + 1)
    return count, elapsed


def seconds_per_call(loop: Loop, seconds: float, batches: int) -> float:
    """Return the mean time of a call in the fastest of some batches of at least `seconds`."""
    loop(1)  # the first call may import modules and fault pages in
    count, best = calibrate(loop, seconds)
    if best < 10 * seconds:
        best = min([best, *(time_batch(loop, count) for _ in range(batches - 1))])
    return best / count
