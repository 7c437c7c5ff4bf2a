"""Wraps cluster objects in the constructors of `threading`, `queue` and `concurrent.futures`.

The standard objects have no names, so each call creates an object with a new name in the run's
cluster.
"""

from __future__ import annotations

import importlib
import itertools
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import dsm_native as dsm

ROOT = Path(__file__).resolve().parents[2]
OPENED = f"others{os.getpid()}"  # the cluster that adapters open by name
NODES = 5  # the number that the tests of executors need

cluster: Any = None  # opened by conftest.py
_serial = itertools.count()


def theirs(module: str) -> Any:
    """A module of CPython's own tests, which some distributions pack separately or leave out."""
    why = f"not run: Python {sys.version.split()[0]} has no test.{module} (libpython3.*-testsuite)"
    return pytest.importorskip(f"test.{module}", reason=why)


def sources(package: str, *modules: str) -> Any:
    """Modules of a package's tests, from its source distribution, which `make others` unpacks."""
    found = sorted((ROOT / "build/others").glob(f"{package}-*/tests"))
    if not found:
        pytest.skip(f"not run: no sources of {package} in build/others", allow_module_level=True)
    sys.path.insert(0, str(found[-1]))
    hidden = sys.modules.pop("conftest", None)  # theirs is imported by name
    sys.modules.setdefault("xprocess", SimpleNamespace(ProcessStarter=None))  # it starts servers
    try:
        return SimpleNamespace(**{name: importlib.import_module(name) for name in modules})
    finally:
        sys.path.remove(str(found[-1]))
        sys.modules.pop("conftest", None)
        if hidden is not None:
            sys.modules["conftest"] = hidden


def sleeping_until(module: Any, condition: Callable[[], object]) -> Any:
    """Patch a module of tests, so that its sleeps last until the state that they allow time for."""

    def sleep(seconds: float) -> None:
        from processes import eventually  # not on the path of the scripts that import this module

        time.sleep(0.001)
        if seconds > 0.01:  # shorter sleeps belong to the polling loops of the module's helpers
            eventually(condition, "the state that the test sleeps for")

    return mock.patch.object(module, "time", SimpleNamespace(**vars(time) | {"sleep": sleep}))


class CancelsAfterFirstStart:
    """CPython's test assumes that a worker starts a call before the last one is submitted."""

    def test_cancel_futures(self):
        from processes import eventually

        def submit_first(*arguments):
            del self.executor.submit
            future = self.executor.submit(*arguments)
            eventually(lambda: future.running() or future.done(), "the first call starts")
            return future

        self.executor.submit = submit_first
        super().test_cancel_futures()


def name() -> str:
    return f"other{next(_serial)}"


def lock() -> dsm.Lock:
    return cluster.lock(name())


def rlock() -> dsm.Lock:
    return cluster.lock(name(), reentrant=True)


def event() -> dsm.Event:
    return cluster.event(name())


def condition(lock: Any = None) -> dsm.Condition:
    return cluster.condition(name(), lock)


def semaphore(value: int = 1) -> dsm.Semaphore:
    return cluster.semaphore(name(), value)


def bounded_semaphore(value: int = 1) -> dsm.Semaphore:
    return cluster.semaphore(name(), value, bounded=True)


def barrier(parties: int, action: Any = None, timeout: float | None = None) -> dsm.Barrier:
    return cluster.barrier(name(), parties, action, timeout)


def queue(maxsize: int = 0) -> dsm.Queue:
    return cluster.queue(name(), maxsize or None)


def executor(max_workers: int = NODES, mp_context: Any = None, **settings: Any) -> Any:
    """Return an executor on all of the cluster's nodes.

    Like the standard one, it does not retry.
    """
    return cluster.executor(retries=0, **settings)
