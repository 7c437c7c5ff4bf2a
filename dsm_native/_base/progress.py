"""The `progress` argument: True shows a bar of `tqdm.auto`, and a function gets the counts."""

from __future__ import annotations

import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import importing
from dsm_native.exceptions import ArgumentTypeError


def _create_bar_class() -> Any:
    with importing, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "IProgress not found")  # a notebook then gets a text bar
        from tqdm.auto import tqdm  # slow to import

    # The default lock would fix the start method of `multiprocessing`, and the monitor's thread
    # would outlive the bar and make later forks unsafe.
    kind: Any = type("tqdm", (tqdm,), {"monitor_interval": 0})
    kind.set_lock(threading.RLock())
    return kind


_bar_class = PerProcess(_create_bar_class)


def hiding_bars() -> AbstractContextManager[object]:
    """Return a context in which a line on standard error starts in place of the bars."""
    kind = _bar_class.peek()
    return nullcontext() if kind is None else kind.external_write_mode(sys.stderr)


class Bar:
    """A bar that appears at once. As a context manager, it shows its final state on exit.

    A total of 0 is unknown. Only the count is then shown, until the block ends without an error.
    """

    def __init__(self, total: int, unit: str = "tasks") -> None:
        self._bar = _bar_class.get()(total=total or None, unit=f" {unit}", miniters=1)

    def advance(self, steps: int) -> None:
        """Add finished steps. The bar is redrawn at most ten times per second."""
        self._bar.update(steps)

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._bar.disable and self._bar.total is None:
            self._bar.total = self._bar.n
        self._bar.close()


def one_by_one(progress: Callable[[int], object]) -> Callable[[int], None]:
    """Return a function that takes a number of steps, and calls `progress(1)` for each."""

    def advance(steps: int) -> None:
        for _ in range(steps):
            progress(1)

    return advance


def check_progress(progress: object) -> None:
    """Raise `ArgumentTypeError` unless the value is None, a bool or a function."""
    if not (progress is None or type(progress) is bool or callable(progress)):
        raise ArgumentTypeError(f"progress must be True, False or a function, not {progress!r}")


@contextmanager
def open_progress(
    progress: Callable[[int], object] | bool | None, total: int, unit: str = "tasks"
) -> Iterator[Callable[[int], None] | None]:
    """Yield the function that takes each number of finished items, or None without `progress`."""
    check_progress(progress)
    if progress is True:
        with Bar(total, unit) as bar:
            yield bar.advance
    else:
        yield one_by_one(progress) if callable(progress) else None
