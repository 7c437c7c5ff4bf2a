"""A pool reports native threads that compete for the CPUs, or that a fork has lost."""

import os

import pytest
from processes import run

pytestmark = pytest.mark.skipif(
    not os.path.exists("/proc/self/schedstat"), reason="the kernel has no scheduler statistics"
)

PRELUDE = """
import ctypes, hashlib, os, threading, time
import dsm_native.mp
from dsm_native._base import log
from dsm_native.mp import supervisor, thread_watch

os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
mp, gomp = dsm_native.mp.get_context("fork"), ctypes.CDLL("libgomp.so.1")
libc, supervisor.POLL_SECONDS = ctypes.CDLL(None), 0.1

def run_team():
    gomp.GOMP_parallel(libc.getpid, None, 2, 0)

def spin_natively():
    libc.pthread_spin_init(lock := ctypes.byref(ctypes.c_int()), 0)
    libc.pthread_spin_lock(lock)
    threading.Thread(target=threading.Event().wait, daemon=True).start()  # like tqdm's monitor
    gomp.GOMP_parallel(libc.pthread_spin_lock, lock, 2, 0)

def spin():
    hashlib.pbkdf2_hmac("sha256", b"", b"", 1 << 30)  # it releases the GIL

def spin_in_python_threads():
    run_team()
    threading.Thread(target=spin).start()
    spin()

def wait_for_sleeping_member():
    work = lambda _: time.sleep(600 * gomp.omp_get_thread_num())
    gomp.GOMP_parallel(ctypes.CFUNCTYPE(None, ctypes.c_void_p)(work), None, 2, 0)

def wait_for_lock():
    threading.Event().wait()

def watch(tasks, is_done, **options):
    with mp.Pool(len(tasks), **options) as pool:
        results = [*map(pool.apply_async, tasks)]
        while not is_done(pool):
            assert not any(result.ready() for result in results)
            time.sleep(0.02)
    print(pool.report())

competes = lambda pool: pool.report().threads_compete
was_checked = lambda pool: pool._supervisor._busy_polls > 3 * thread_watch.INTERVALS
"""


def run_pool(source):
    ended = run(PRELUDE + source)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout, ended.stderr


def test_competing_threads_cause_one_warning_and_a_line_in_each_report():
    reports, log = run_pool("for _ in range(2): watch([spin_natively] * 2, competes)")
    assert reports.count("threads_per_worker=1") == 2
    assert log.count("threads_per_worker=1") == log.count("OMP_NUM_THREADS=1") == 1


def test_chosen_thread_count_is_reported_without_a_warning():
    assert run_pool("watch([spin_natively], competes, threads_per_worker=2)")[1] == ""


@pytest.mark.parametrize(
    "source",
    [
        "watch([spin, spin_in_python_threads], was_checked)",
        "watch([wait_for_lock, wait_for_sleeping_member], was_checked)",
        "thread_watch.processors = lambda: 2; watch([spin_natively], was_checked)",
    ],
    ids=["Python threads", "ordinary waits", "load of other programs"],
)
def test_other_pools_get_no_warning(source):
    report, log = run_pool(source)
    assert "compete" not in report
    assert log == ""


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="libgomp waits in the C library")
@pytest.mark.parametrize(
    ("tasks", "initializer"),
    [("[wait_for_lock] * 4 + [run_team]", None), ("[int] * 2", "run_team")],
)
def test_worker_that_waits_for_lost_threads_causes_one_warning(tasks, initializer):
    _, log = run_pool(f"run_team(); watch({tasks}, lambda _: log._reported, {initializer=!s})")
    assert log.count("OpenMP") == log.count("threads_per_worker=1") == 1


def test_refused_proc_is_silent():
    source = """
def refuse(*_, **__):
    raise PermissionError
thread_watch.open = refuse
run_team()
watch([run_team], was_checked)
"""
    assert run_pool(source)[1] == ""
