"""Shared fixtures, and the check for leaked processes and segments."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest
from campaigns import LONG
from deferred_nodes import DeferredCluster
from hypothesis import HealthCheck, settings
from members import NEVER_SUSPECT
from orders import Orders
from processes import (
    PREFIX,
    TESTS,
    TIMEOUT_S,
    WARNING_RULES,
    await_removal,
    fresh_name,
    segments_of,
)
from rotation import pytest_collection_modifyitems  # noqa: F401 - a hook
from shards import pytest_select_shard  # noqa: F401 - a hook

import dsm_native as dsm

# No example fails for the time that it took. Only long runs draw new examples.
settings.register_profile(
    "loaded", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not LONG
)
settings.load_profile("loaded")
# The other folders test the nodes themselves, so their clusters have nodes from the start.
DATA_FOLDERS = ("conformance", "managers", "values", "store/arrays", "store/cache")
DATA_FOLDERS += ("store/checkpoints", "store/regions", "store/sync")
MARKERS = (
    "long: a campaign that runs briefly by default, and at full length with DSM_LONG=1",
    "needs(shm_mib, files): skipped with less /dev/shm or a lower limit on open files",
    "sampled(count): each case takes seconds, so CI runs at most that many (tests/rotation.py)",
    "sweep: calls `clean` or `dsm ls`, or overloads the machine, so it must run alone",
)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Orders(config))
    # Set here, because the tests of an installed wheel run without pyproject.toml.
    for rule in WARNING_RULES:
        config.addinivalue_line("filterwarnings", rule)
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    os.environ["PYTHONWARNINGS"] = ",".join(WARNING_RULES)
    # An idle thread of OpenBLAS spins for 0.1 s, which nearly doubles the cost of importing numpy.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    # A shell's background job ignores SIGINT, but the tests of Ctrl-C need the usual handler.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    gc.freeze()  # or each collection in a test would scan all imported libraries and test items


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("sweep") and "PYTEST_XDIST_WORKER" in os.environ:
        pytest.skip("it would disturb the clusters of other workers; run without -n")
    for marker in item.iter_markers("needs"):
        if shortage := find_shortage(**marker.kwargs):
            (pytest.fail if os.environ.get("DSM_MUST_FIT") else pytest.skip)(
                f"{item.name} needs {shortage}"
            )


def find_shortage(shm_mib: int = 0, files: int = 0) -> str | None:
    """Return the requirement of a `needs` marker that this machine does not meet."""
    if (free := shutil.disk_usage("/dev/shm").free >> 20) < shm_mib:
        return f"{shm_mib} MiB of /dev/shm, and {free} are free"
    if (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) < files:
        return f"{files} open files, and the hard limit is {limit}"
    return None


@pytest.fixture(scope="session", autouse=True)
def _nothing_left_behind() -> Iterator[None]:
    yield
    await_removal(PREFIX)


@pytest.fixture(scope="session", autouse=True)
def _no_notice_of_slow_exits() -> Iterator[None]:
    """Remove that line from collected output, because load can slow any script's exit.

    A test of the notice reads the pipe itself.
    """
    communicate, notice = subprocess.Popen.communicate, r"dsm_native: the exit waits for .*\n"

    def remove(output):
        pattern = notice.encode() if isinstance(output, bytes) else notice
        return output and re.sub(pattern, output[:0], output)

    def communicate_without_notice(*args, **kwargs):
        return tuple(map(remove, communicate(*args, **kwargs)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "communicate", communicate_without_notice)
        yield


@pytest.fixture(scope="module", autouse=True)
def _frozen_libraries() -> Iterator[None]:
    """Exempt a large library that the module's tests have imported from later collections."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + 100:
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _plain_library_loggers() -> None:
    """Keep the loggers of large libraries that an earlier test has imported away from workers.

    A spawned pool copies formatters and filters, so its workers would spend seconds on those
    imports. PyTorch has so many loggers that their settings would become a stored payload.
    """
    loggers = logging.root.manager.loggerDict
    for name, logger in loggers.copy().items():
        if name.partition(".")[0] == "torch":
            del loggers[name]
        elif name.startswith("distributed") and isinstance(logger, logging.Logger):
            logger.filters = []
            for handler in logger.handlers:
                if type(handler) is logging.StreamHandler:
                    handler.setFormatter(None)


@pytest.fixture(autouse=True)
def _no_child_left() -> Iterator[None]:
    """Kill the children of a failed test. They would block later tests and this process's exit."""
    before = multiprocessing.active_children()
    yield
    deadline = time.monotonic() + TIMEOUT_S
    left = []
    for child in multiprocessing.active_children():
        if child not in before:
            # `join` returns early if another thread has reaped the child but not yet recorded that.
            while child.is_alive() and time.monotonic() < deadline:
                child.join(deadline - time.monotonic())
            if child.is_alive():
                left.append(child)
                child.kill()
                child.join()
    assert not left, f"the test left {left}"


@pytest.fixture
def name() -> Iterator[str]:
    """A new cluster name. No segment or node of that name may remain after the test."""
    fresh = fresh_name()
    yield fresh
    if segments_of(fresh):
        gc.collect()  # an exception's cycle may hold an exported array, which is a client
    await_removal(fresh)


def create_cluster(request: pytest.FixtureRequest, name: str, replicas: int) -> dsm.Cluster:
    """Create a cluster of three nodes. For a test of data, they start only when it needs them."""
    is_of_data = any(request.path.is_relative_to(TESTS / folder) for folder in DATA_FOLDERS)
    kind = DeferredCluster if is_of_data else dsm.Cluster
    return kind(nodes=3, replication_factor=replicas, name=name, stripes=64)


@pytest.fixture
def cluster(name: str, request: pytest.FixtureRequest) -> Iterator[dsm.Cluster]:
    """A cluster for one test, with three nodes, two replicas and few stripes."""
    with create_cluster(request, name, replicas=2) as opened:
        yield opened
        opened._close(waits=False)  # a failed test may have left an endless task


@pytest.fixture
def nodeless(name: str) -> Iterator[dsm.Cluster]:
    """A cluster for one test that only stores data. It has no owner, and starts no node."""
    with dsm.open(name, replication_factor=2, stripes=64) as opened:
        yield opened


@pytest.fixture(scope="module")
def shared(request: pytest.FixtureRequest) -> Iterator[dsm.Cluster]:
    """One cluster for the tests of a module that only use regions of their own."""
    fresh = fresh_name()
    with create_cluster(request, fresh, replicas=2) as opened:
        yield opened
        report = opened.check()
        assert report.clean, report.messages
        opened._close(waits=False)
    await_removal(fresh)


@pytest.fixture
def region(shared: dsm.Cluster, request: pytest.FixtureRequest) -> Iterator[dsm.Region]:
    """A region for one test in the module's cluster. It is cleared afterward."""
    opened = shared.region(f"{request.node.name[:40]}.{abs(hash(request.node.name)) % 10**9}")
    yield opened
    opened.clear()


@pytest.fixture(scope="module")
def triple(request: pytest.FixtureRequest) -> Iterator[dsm.Cluster]:
    """A cluster with three replicas, shared by a module's tests that use separate arrays."""
    with create_cluster(request, fresh_name(), replicas=3) as opened:
        yield opened
        assert opened.arrays == []
        assert opened.check().clean


@pytest.fixture
def triplicated(name: str, request: pytest.FixtureRequest) -> Iterator[dsm.Cluster]:
    """A cluster for one test, with three replicas."""
    with create_cluster(request, name, replicas=3) as opened:
        yield opened


@pytest.fixture
def short_timeouts(triplicated: dsm.Cluster) -> dsm.Cluster:
    """A `triplicated` cluster with short timeouts, for tests that wait until a holder times out."""
    triplicated._handle.lock_timeout = 0.3
    return triplicated


@pytest.fixture
def detection() -> dsm.Detection:
    """Settings that never suspect a node. Tests of unresponsive nodes override this fixture."""
    return NEVER_SUSPECT


@pytest.fixture
def monitored(name: str, detection: dsm.Detection) -> Iterator[dsm.Cluster]:
    """Three nodes with frequent heartbeats and with fault injection enabled."""
    with dsm.Cluster(
        nodes=3, replication_factor=2, name=name, stripes=64, detection=detection, faults=True
    ) as cluster:
        yield cluster


@pytest.fixture
def label(request: pytest.FixtureRequest) -> str:
    """A name for an array, a cache or a region of one test."""
    return f"a{abs(hash(request.node.name)) % 10**12}"


@pytest.fixture
def many_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
