"""The tests of a pool's state on Ray, with one host that has a worker process for each CPU."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import pytest
from campaigns import SAMPLED
from dask_hosts import end
from processes import fresh_name
from suite_ray import local_ray, ray

sys.path.append(os.path.join(os.path.dirname(__file__), "../conformance"))
pytest.register_assert_rewrite("test_pool_state")
from test_pool_state import *  # noqa: E402, F403
from test_stateful_programs import compare_pools  # noqa: E402

pytestmark = pytest.mark.skipif(SAMPLED, reason="CI runs these tests on Dask")
del test_forked_child_that_drops_a_pool_leaves_its_state_alone  # noqa: F821 - it connects to Dask


@pytest.fixture(scope="module")
def hosts():
    name, path = fresh_name(), os.pathsep.join(filter(None, sys.path))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", path)
        patch.setenv("RAY_worker_niceness", "0")
        local_ray.start_ray(num_cpus=2, log_to_driver=False)
    yield SimpleNamespace(client=ray, names=[name])
    ray.shutdown()
    end(name)


def test_generated_programs_give_the_results_of_an_executor(create_pool):
    compare_pools(create_pool)
