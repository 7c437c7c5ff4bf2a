"""Provides one cluster for all third-party suites, and applies their exclusions."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch

import ours
import pytest
from exclusions import EXCLUDED

import dsm_native as dsm
from dsm_native._tools.cli import service

# Some excluded tests of these suites wait forever. The others are not interrupted, because that
# could leave the shared cluster in the middle of a change.
HANGING_SUITES = ("suite_executors.py", "suite_locks.py", "suite_memoize.py")
TIMEOUT_S = 5
SLOW_CASES = ("test_dispatch_race_condition[", "test_parallel_with_unpicklable_functions_in_args[")


def pytest_configure(config: pytest.Config) -> None:
    for name in ("thread_unsafe", "no_cover"):  # joblib's own
        config.addinivalue_line("markers", name)


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.name.startswith(SLOW_CASES):
        item.add_marker(pytest.mark.sampled(3))


@pytest.fixture(scope="session", autouse=True)
def _cluster() -> Iterator[None]:
    with dsm.Cluster(nodes=ours.NODES, stripes=64) as opened:
        ours.cluster = opened
        yield
    with suppress(dsm.ClusterNotFoundError):
        service.stop(ours.OPENED)  # adapters let their cluster linger


@pytest.fixture(autouse=True)
def _collect_cycles() -> Iterator[None]:
    """Collect the pools and generators that a test has left in reference cycles."""
    yield
    gc.collect()


def _uses_only_our_backend(item: pytest.Item) -> bool:
    """Return whether a test of joblib uses no backend other than ours."""
    given = getattr(item, "callspec", None)
    named = [value for name, value in given.params.items() if "backend" in name] if given else []
    return all(value == "dsm_native" for value in named)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Excluded tests still run, and the run fails if one of them passes."""
    config.hook.pytest_deselected(
        items=[item for item in items if not _uses_only_our_backend(item)]
    )
    items[:] = filter(_uses_only_our_backend, items)
    for item in items:
        for pattern, reason in EXCLUDED.items():
            if fnmatch(item.nodeid.rpartition("/")[2], f"suite_{pattern}"):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
                if item.path.name in HANGING_SUITES:  # the cluster's start may take longer
                    item.add_marker(pytest.mark.timeout(TIMEOUT_S, func_only=True), append=False)
