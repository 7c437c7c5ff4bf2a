"""The workers share the CPUs, or get `threads_per_worker` threads. The parent keeps its own."""

import os
import subprocess
import sys
from importlib.util import find_spec

import numpy as np
import pytest
from processes import environment

from dsm_native import UsageError, mp
from dsm_native._base.workers import thread_limits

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
    def run(source, *arguments, threads="2"):
        (script := tmp_path / "job.py").write_text(source)
        names = [*thread_limits.THREADS, thread_limits.NUMBA]
        variables = {name: value for name, value in environment().items() if name not in names}
        variables |= dict.fromkeys(names if threads else (), threads)
        subprocess.run([sys.executable, script, *arguments], env=variables, timeout=200, check=True)

    return run


@pytest.mark.sampled(2)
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


def test_nested_pool_has_all_openmp_threads_unless_a_fork_has_lost_them(run_script):
    run_script(f"""{OPENMP}
def check_lost():
    assert count_in_worker(None) == count_in_worker(2) == 1

assert count_in_worker(None) == 2
with mp.ProcessPoolExecutor(1) as outer:
    assert outer.submit(count_in_worker, 3).result() == 3
count_team()
(server := mp.Process(target=check_lost)).start()
server.join()
assert server.exitcode == 0
""")


def test_openmp_that_cannot_end_its_threads_gets_one_or_refuses_more(run_script, tmp_path):
    run_script(f"""{OPENMP}
import pathlib, pytest
path = next(line.split()[-1] for line in open("/proc/self/maps") if "/libgomp" in line)
old = pathlib.Path({str(tmp_path)!r}, "libgomp-old.so.1")
old.write_bytes(pathlib.Path(path).read_bytes().replace(b"omp_pause_", b"omp_other_"))
gomp = ctypes.CDLL(old)
assert count_in_worker(2) == 2  # it has no threads yet
assert (count_team(), count_in_worker(None), count_in_worker(1)) == (2, 1, 1)
with pytest.raises(ValueError, match="threads_per_worker=1"):
    count_in_worker(2)
""")


def test_fork_server_that_has_used_openmp_causes_no_hang(run_script, tmp_path, monkeypatch):
    (tmp_path / "preloaded.py").write_text(OPENMP)
    monkeypatch.chdir(tmp_path)
    run_script("""
import dsm_native.mp as mp, preloaded
if __name__ == "__main__":
    mp.set_forkserver_preload(["preloaded"])
    with mp.get_context("forkserver").Pool(1) as pool:
        assert pool.apply(preloaded.count_team) == 1
""")


def test_named_thread_in_the_fork_server_is_no_openmp_team(run_script, tmp_path, monkeypatch):
    (tmp_path / "preloaded.py").write_text("""
import ctypes, pathlib, threading
gomp = ctypes.CDLL("libgomp.so.1")
(thread := threading.Thread(target=threading.Event().wait, daemon=True)).start()
pathlib.Path(f"/proc/self/task/{thread.native_id}/comm").write_text("allocator")
def count():
    return gomp.omp_get_max_threads()
""")
    monkeypatch.chdir(tmp_path)
    run_script("""
import dsm_native.mp as mp, preloaded
if __name__ == "__main__":
    mp.set_forkserver_preload(["preloaded"])
    with mp.get_context("forkserver").Pool(1, threads_per_worker=2) as pool:
        assert pool.apply(preloaded.count) == 2
""")


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_variable_reaches_the_libraries_that_were_loaded_before_it(run_script, method):
    source = """
import ctypes, os, sys, numpy, threadpoolctl, dsm_native.mp as mp
from dsm_native._base.workers import thread_limits
thread_limits.processors = lambda: 8
ctypes.CDLL("libgomp.so.1")

def count():
    return {one["user_api"]: one["num_threads"] for one in threadpoolctl.threadpool_info()}

if __name__ == "__main__":
    before = count()
    for variables, blas, openmp in (
        ({"OPENBLAS_NUM_THREADS": "1"}, 1, before["openmp"]), ({"OMP_NUM_THREADS": "3,2"}, 1, 3)
    ):
        os.environ.update(variables)
        with mp.get_context(sys.argv[1]).Pool(2) as pool:
            assert pool.apply(count) == {"blas": blas, "openmp": openmp}
    assert count() == before
"""
    run_script(source, method, threads="")


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_default_only_lowers_counts_and_yields_to_a_variable(run_script, method):
    source = """
import ctypes, os, sys, numpy, threadpoolctl, dsm_native.mp as mp
from dsm_native._base.workers import thread_limits
thread_limits.processors = lambda: 8
ctypes.CDLL("libgomp.so.1")
threadpoolctl.threadpool_limits({"blas": 6, "openmp": 3})

def count():
    counts = {one["user_api"]: one["num_threads"] for one in threadpoolctl.threadpool_info()}
    assert "NUMBA_NUM_THREADS" not in os.environ and numpy.eye(300).dot(numpy.eye(300)).sum() == 300
    return counts["blas"], counts["openmp"], os.environ.get("POLARS_MAX_THREADS")

def count_in(workers):
    with mp.get_context(sys.argv[1]).Pool(workers) as pool:
        return *pool.apply(count), pool.report().threads_per_worker

if __name__ == "__main__":
    assert count_in(2) == (4, 3, "4", 4)
    assert count_in(1) == (*count(), None) == (6, 3, None, None)
    os.environ["MKL_NUM_THREADS"] = "2"
    assert count_in(2) == (6, 3, None, None)
"""
    run_script(source, method, threads=None)


def test_forked_worker_starts_no_thread_of_openblas_to_lower_it(run_script):
    source = """
import os, numpy, threadpoolctl, dsm_native.mp as mp
def multiply():
    numpy.eye(500) @ numpy.eye(500)
    return len(os.listdir("/proc/self/task"))

threadpoolctl.threadpool_limits(8)
for threads in 1, 2:
    with mp.get_context("fork").Pool(1, threads_per_worker=threads) as pool:
        assert pool.apply(multiply) == threads
"""
    run_script(source, threads=None)


def test_pool_without_numeric_libraries_imports_nothing_to_limit_them(run_script):
    source = """
import sys, dsm_native.mp as mp
with mp.get_context("fork").Pool(2) as pool:
    assert "threads per worker: " in str(pool.report()) and pool.report().threads_per_worker
assert not {"ctypes", "logging", "threadpoolctl"} & {*sys.modules}
"""
    run_script(source, threads=None)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one CPU cannot show a binding")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_and_nodes_have_all_cpus_although_openmp_binds_the_parent(run_script, method):
    source = """
import ctypes, os, sys, dsm_native as dsm, dsm_native.mp as mp
allowed = os.sched_getaffinity(0)
if __name__ == "__main__":
    os.environ["OMP_PROC_BIND"] = "spread"
ctypes.CDLL("libgomp.so.1")

def read_cpus():
    gomp = ctypes.CDLL("libgomp.so.1")
    gomp.GOMP_parallel(ctypes.CFUNCTYPE(None, ctypes.c_void_p)(id), None, 1, 0)
    return os.sched_getaffinity(0)

if __name__ == "__main__":
    assert os.sched_getaffinity(0) != allowed
    with mp.get_context(sys.argv[1]).Pool(1, maxtasksperchild=1) as pool:
        assert pool.apply(read_cpus) == pool.apply(read_cpus) == allowed
    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        assert cluster.submit(read_cpus).result() == allowed
"""
    run_script(source, method)


@pytest.mark.sampled(2)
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
