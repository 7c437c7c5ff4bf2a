"""Shrink a failing fault plan to the faults that the failure needs.

Delta debugging (Zeller and Hildebrandt, 2002) removes faults in progressively smaller groups. Each
remaining fault is then shortened. A plan fails if `run` raises any exception, because a shorter run
often exposes the same bug through a different violation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from dsm_native.testing.faults import Fault

Run = Callable[[Sequence[Fault]], None]


def failure_of(run: Run, plan: Sequence[Fault]) -> Exception | None:
    """Return the exception that `run(plan)` raises, or None."""
    try:
        run(plan)
    except Exception as failure:  # any exception is the finding here
        return failure
    return None


def _without_groups(run: Run, plan: list[Fault]) -> list[Fault]:
    size = len(plan)
    while size >= 1 and plan:
        start = 0
        while start < len(plan):
            shorter = plan[:start] + plan[start + size :]
            if failure_of(run, shorter) is not None:
                plan = shorter
            else:
                start += size
        size //= 2
    return plan


def _shorter_faults(run: Run, plan: list[Fault]) -> list[Fault]:
    for position, fault in enumerate(plan):
        length = fault.end_us - fault.begin_us
        while length > 2_000:
            length //= 2
            attempt = list(plan)
            attempt[position] = replace(fault, end_us=fault.begin_us + length)
            if failure_of(run, attempt) is None:
                break
            plan = attempt
    return plan


def shrink(run: Run, plan: Sequence[Fault]) -> list[Fault]:
    """Return the smallest failing plan found. Raise `ValueError` if `plan` does not fail."""
    if failure_of(run, plan) is None:
        raise ValueError("the plan does not fail, so there is nothing to shrink")
    return _shorter_faults(run, _without_groups(run, list(plan)))


def story(
    failure: Exception,
    plan: Sequence[Fault],
    trace: Sequence[str],
    lines_max: int = 40,
    columns_max: int = 200,
) -> str:
    """Describe a failing run with its faults, the end of its trace and the error."""
    shown = [
        line if len(line) <= columns_max else line[: columns_max - 3] + "..."
        for line in trace[-lines_max:]
    ]
    left_out = len(trace) - len(shown)
    parts = [f"faults ({len(plan)}):", *(f"  {fault}" for fault in plan), "trace:"]
    if left_out:
        parts.append(f"  ({left_out} lines before)")
    parts += [f"  {line}" for line in shown]
    parts += [f"{type(failure).__name__}: {failure}", *getattr(failure, "__notes__", ())]
    return "\n".join(parts)


def shortest_failure(
    run: Callable[[Sequence[Fault], list[str] | None], object], plan: Sequence[Fault]
) -> str:
    """Shrink a failing plan and describe the failure.

    Args:
        run: Called a few dozen times as `run(plan, trace)`. It runs the trial with the plan and
            raises on failure. If `trace` is a list, it appends the run's trace lines.
        plan: A plan for which `run` raises.

    Returns:
        The faults, the end of the trace and the error of the smallest failing plan found.

    Raises:
        ValueError: If `plan` does not fail.
    """

    def untraced(shorter: Sequence[Fault]) -> None:
        run(shorter, None)

    def traced(shorter: Sequence[Fault]) -> None:
        run(shorter, trace)

    smallest = shrink(untraced, plan)
    trace: list[str] = []
    failure = failure_of(traced, smallest)
    assert failure is not None, (
        "cannot shrink the plan: a run that failed does not fail again; make it deterministic"
    )
    return story(failure, smallest, trace)
