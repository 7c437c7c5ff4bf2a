"""`threads_per_worker` sets the threads of numeric libraries in the workers, and only there."""

import os
import subprocess
import sys
from importlib.util import find_spec

import numpy as np
import pytest
from processes import environment

from dsm_native import UsageError, mp
from dsm_native.nodes import thread_limits

COUNTS = """
import os, sys
variable_at_import = os.environ["POLARS_MAX_THREADS"]
import threadpoolctl, dsm_native.mp as mp
if sys.argv[2] == "early":
    import numpy

def count():
    import numpy
    return {one["num_threads"] for one in threadpoolctl.threadpool_info()}

def initialize():
    global first
    first = count()

def describe():
    assert type(mp.current_process().name) is str
    assert sys.argv[1] != "spawn" or variable_at_import == "1"
    return first, count(), os.environ["POLARS_MAX_THREADS"]

if __name__ == "__main__":
    context = mp.get_context(sys.argv[1])
    before = dict(os.environ), threadpoolctl.threadpool_info()
    with context.Pool(1, initialize, maxtasksperchild=1, threads_per_worker=1) as pool:
        assert pool.apply(describe) == pool.apply(describe) == ({1}, {1}, "1")
    with context.ProcessPoolExecutor(1, initializer=initialize, threads_per_worker=1) as pool:
        assert pool.submit(describe).result() == ({1}, {1}, "1")
    with context.Pool(1) as pool:
        assert pool.apply(os.getenv, ["OMP_NUM_THREADS"]) == "2"
    assert before == (dict(os.environ), threadpoolctl.threadpool_info())
"""
OPENMP = """
import ctypes, dsm_native.mp
mp, gomp = dsm_native.mp.get_context("fork"), ctypes.CDLL("libgomp.so.1")

def count_team():
    team = []
    gomp.GOMP_parallel(ctypes.CFUNCTYPE(None, ctypes.c_void_p)(team.append), None, 0, 0)
    return len(team)

def count_in_worker(threads, *initializer):
    with mp.Pool(1, *initializer, threads_per_worker=threads) as pool:
        return pool.apply(count_team)

assert count_team() == 2
"""


@pytest.fixture
def run_script(tmp_path):
    def run(source, *arguments):
        (script := tmp_path / "job.py").write_text(source)
        variables = environment(**dict.fromkeys([*thread_limits.THREADS, thread_limits.NUMBA], "2"))
        subprocess.run([sys.executable, script, *arguments], env=variables, timeout=200, check=True)

    return run


@pytest.mark.parametrize(
    "case", ["fork early", "fork late", "forkserver early", "forkserver late", "spawn early"]
)
def test_option_outranks_variables_in_every_worker_and_spares_the_parent(run_script, case):
    run_script(COUNTS, *case.split())


def test_forked_worker_can_use_openmp_after_its_parent(run_script):
    run_script(f"""{OPENMP}
for threads in 1, 2, 3:
    assert (count_in_worker(threads), count_team()) == (threads, 2)
assert count_in_worker(1, gomp.omp_set_num_threads, [3]) == 3
""")


def test_process_that_has_lost_its_openmp_threads_can_start_a_pool(run_script):
    run_script(f"""{OPENMP}
with mp.ProcessPoolExecutor(1) as outer:
    assert outer.submit(count_in_worker, 1).result() == 1
""")


@pytest.mark.parametrize(
    ("module", "work", "getter"),
    [
        ("torch", "torch.ones(1 << 20).exp()", "torch.get_num_threads()"),
        ("pyarrow", "pyarrow.table({'a': [1]}).sort_by('a')", "pyarrow.cpu_count()"),
        ("numba", "None", "numba.njit(lambda: numba.get_num_threads())()"),
        ("numpy", "numpy.eye(300) @ numpy.eye(300)", "threadpool_info()[0]['num_threads']"),
    ],
)
def test_loaded_library_gets_fewer_or_more_threads(run_script, module, work, getter):
    if not find_spec(module):
        pytest.skip(f"{module} is not installed")
    most = 2 if module == "numba" else 3
    run_script(f"""
import {module}, dsm_native.mp as mp
from threadpoolctl import threadpool_info
def count():
    {work}
    return {getter}
for threads in 1, 3:
    {work}
    with mp.get_context("fork").Pool(1, threads_per_worker=threads) as pool:
        assert pool.apply(count) == min(threads, {most})
""")


@pytest.mark.parametrize(("threads", "workers"), [(1, 5), (np.int64(2), 2), (6, 1)])
def test_default_workers_fill_the_quota(monkeypatch, threads, workers):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    monkeypatch.setattr("dsm_native._base.cgroups.cpu_quota", lambda: 5)
    with mp.get_context("fork").Pool(threads_per_worker=threads) as pool:
        assert len(pool.report().workers) == workers
    with mp.ProcessPoolExecutor(threads_per_worker=threads) as executor:
        assert executor._max_workers == workers


@pytest.mark.parametrize("create", [mp.Pool, mp.ProcessPoolExecutor])
@pytest.mark.parametrize("value", [0, -1, 1.5, "1", True, 1 << 40])
def test_bad_count_raises_at_once(create, value):
    with pytest.raises(UsageError, match="threads_per_worker"):
        create(threads_per_worker=value)
