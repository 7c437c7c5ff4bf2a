"""The tests of HostsExecutor on Ray, with two Ray nodes as hosts.

They are not in tests/scale because Ray takes 364 MiB and about 15 seconds to start.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from campaigns import SAMPLED
from dask_hosts import end
from processes import fresh_name, node_pids

TESTS = Path(__file__).parent.parent
sys.path += [str(TESTS / "scale"), str(TESTS.parent)]
pytest.register_assert_rewrite("test_broadcast", "test_data_and_code", "test_hosts")
local_ray = pytest.importorskip(
    "benches.peers.local_ray", reason="not run: ray is not installed, or not for this Python"
)
ray = local_ray.ray

from test_broadcast import *  # noqa: E402, F403
from test_data_and_code import *  # noqa: E402, F403
from test_hosts import *  # noqa: E402, F403

# CI runs all of these tests on Dask, and on Ray only those that depend most on the engine.
ON_RAY_IN_CI = ("behaves_like", "find_their_hosts", "errors_come", "cancelled", "host_is_killed")
ON_RAY_IN_CI += ("one_copy_per_host", "engine_futures", "one_parcel", "large_argument")
ON_RAY_IN_CI += ("blocked_call",)
if SAMPLED:
    for test in [name for name in globals() if name.startswith("test_")]:
        if not any(part in test for part in ON_RAY_IN_CI):
            del globals()[test]


class Hosts:
    """The counterpart of the class in dask_hosts.py."""

    client = ray

    def __init__(self, cluster: Any, cpus: int) -> None:
        self._cluster, self._cpus, self.names = cluster, cpus, [fresh_name(), fresh_name()]
        self._nodes = {name: self._start(name) for name in self.names}
        self.connection = (
            f"import ray as client; client.init({cluster.address!r}, log_to_driver=False)"
        )

    def create_future(self) -> Any:
        return ray.put(0)

    def _start(self, name: str) -> Any:
        path = os.pathsep.join(entry for entry in sys.path if entry)
        # Ray would give its workers a low priority, at which they starve beside other tests.
        variables = {"DSM_HOST": name, "PYTHONPATH": path, "RAY_worker_niceness": "0"}
        return self._cluster.add_node(num_cpus=self._cpus, node_name=name, env_vars=variables)

    def wait_for_all(self) -> None:
        """Return at once, because `kill` has waited for the replacement."""

    def kill(self, name: str) -> None:
        raylet = self._nodes[name].all_processes["raylet"][0].process
        workers = psutil.Process(raylet.pid).children(recursive=True)
        for pid in [raylet.pid, *(worker.pid for worker in workers), *node_pids(name)]:
            with contextlib.suppress(ProcessLookupError):  # a worker may exit with its raylet
                os.kill(pid, signal.SIGKILL)
        self._nodes[name] = self._start(name)  # as Dask does by itself


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with ray_hosts(2) as started:
        yield started


@contextlib.contextmanager
def ray_hosts(cpus: int) -> Iterator[Hosts]:
    from ray.cluster_utils import Cluster

    with local_ray.without_api_server():
        cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 0})
    # Connect first. An old Ray attaches the driver to any local node, which a test may kill.
    ray.init(address=cluster.address, log_to_driver=False)
    started = Hosts(cluster, cpus)
    yield started
    ray.shutdown()
    cluster.shutdown()
    for name in started.names:
        end(name)
