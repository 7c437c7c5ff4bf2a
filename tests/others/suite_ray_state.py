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

pytest.register_assert_rewrite(
    "test_pool_class_hooks", "test_pool_local_definitions", "test_pool_parts", "test_pool_state"
)
from test_pool_class_hooks import *  # noqa: E402, F403
from test_pool_local_definitions import *  # noqa: E402, F403
from test_pool_parts import *  # noqa: E402, F403
from test_pool_state import *  # noqa: E402, F403

pytestmark = pytest.mark.skipif(SAMPLED, reason="CI runs these tests on Dask")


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
