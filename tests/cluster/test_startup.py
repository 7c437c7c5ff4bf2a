"""A short script pays only for the modules that it uses, and `close` does not wait for a timer."""

import pickle
import subprocess
import sys

import pytest

import dsm_native as dsm

SLOW_IMPORTS = {
    "asyncio", "cloudpickle", "concurrent.futures", "dataclasses", "inspect", "logging", "numpy",
    "ast", "datetime", "random", "subprocess", "uuid", "zlib",
    "dsm_native.arrays.array", "dsm_native.cache.cache",
    "dsm_native.regions.replicated", "dsm_native.sync.queues", "dsm_native.tasks",
}  # fmt: skip

SCRIPT = """
import sys
before = set(sys.modules)
import dsm_native as dsm
with dsm.open(sys.argv[1]) as cluster:
    assert cluster.region("users")["ada"] == {"id": 1}
print(*set(sys.modules) - before)
"""


def run_python(*arguments):
    return subprocess.run(
        [sys.executable, "-c", *arguments], capture_output=True, text=True, check=True
    ).stdout


def test_reading_one_key_imports_no_slow_module():
    with dsm.Cluster(nodes=1) as cluster:
        cluster.region("users")["ada"] = {"id": 1}
        imported = set(run_python(SCRIPT, cluster.name).split())
    assert "dsm_native.regions.region" in imported
    assert not imported & SLOW_IMPORTS


def test_every_public_name_resolves_in_a_new_process():
    run_python("from dsm_native import *; from dsm_native.exceptions import *; WorkerLostError")


@pytest.mark.parametrize("name", ["WorkerLostError", "InitializerError"])
def test_executor_errors_are_pickled_under_their_public_path(name):
    data = pickle.dumps(getattr(dsm, name)("lost"))
    assert b"dsm_native.exceptions" in data
    assert (
        run_python(f"import pickle; print(type(pickle.loads({data!r})).__name__)").strip() == name
    )
