"""Changes the time limits of exits in the calling process."""

from __future__ import annotations

from processes import TIMEOUT_S

from dsm_native._native.lifetime import limits


def set_limits(**seconds: float) -> None:
    """Replace constants of _native/lifetime/limits.py, for a test that waits until one expires."""
    assert seconds.keys() <= vars(limits).keys()
    vars(limits).update(seconds)


def relax_limits() -> None:
    """Let no limit expire on an overloaded machine."""
    set_limits(**dict.fromkeys(["BUSY_S", "EXIT_S", "KILL_S", "REMOVED_EXIT_S"], TIMEOUT_S))


def await_last_words() -> None:
    """Let a late worker finish its warning and its output before it kills itself."""
    from dsm_native._cluster.worker import exit as exits

    run_in_time = exits._run_in_time
    exits._run_in_time = lambda step, seconds: run_in_time(step, seconds and TIMEOUT_S)
