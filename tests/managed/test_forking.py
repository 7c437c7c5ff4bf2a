"""When a pool forks, and what its forked workers do that the standard ones do not."""

from __future__ import annotations

import multiprocessing

import pytest
from pool_scripts import run

import dsm_native as dsm

# Each case prints the decision, and closes the template before any worker starts.
DECISIONS = """
import _thread, asyncio, logging, multiprocessing, random, socket, sqlite3, subprocess, sys
import threading, time
import numpy as np
import dsm_native as dsm
from dsm_native import multiprocessing as ours
from dsm_native.pools import forking
from dsm_native.shipping.top_level import find_guarded_script
logging.basicConfig(stream=sys.stdout, format="%(message)s")
logging.getLogger("dsm_native").setLevel("DEBUG")
state, unused = {}, random.Random()
def work():
    return state
def decide(title, **objects):
    state.update(objects)
    print(title, end=": ")
    if fork := forking.fork_if_safe(forking.find_start_method(), find_guarded_script(), 1, None):
        fork.template.close()
    state.clear()
if __name__ == "__main__":
    np.ones((200, 200)) @ np.ones((200, 200))
    multiprocessing.Lock()
    with dsm.Pool(1), dsm.Manager():
        decide("ours", draw=random.random, system=random.SystemRandom())
    decide("generator", nested=[{"rng": np.random.default_rng()}])
    decide("memory", connection=sqlite3.connect(":memory:"))
    with open("notes", "w") as file:
        decide("file", file=file)
    database = sqlite3.connect("data.db")
    database.execute("create table t (x)")
    decide("database")
    database.close()
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("server")
        decide("socket")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        decide("pipe")
    with asyncio.Runner():
        decide("loop")
    lock = threading.Lock()
    decide("free", lock=lock)
    with lock:
        decide("held", lock=lock)
        _thread.start_new_thread(lock.acquire, ())
        decide("native")
    decide("joined")
    threading.Thread(target=time.sleep, args=[999], name="server", daemon=True).start()
    decide("thread")
    for method in ("fork", "spawn"):
        ours.set_start_method(method, force=True)
        decide(method)
"""


def test_a_pool_forks_only_when_that_is_safe_or_chosen(tmp_path):
    lines = run(tmp_path, DECISIONS).stdout.splitlines()[1:]
    found = dict(line.split(": ", 1) for line in lines if not line.startswith("Pool does not"))
    expected = {
        "ours": "forks",
        "generator": "state holds a random generator",
        "memory": "state holds a database connection",
        "file": "state holds an open file",
        "database": "data.db is open",
        "socket": "'server' is open",
        "pipe": "standard input of a subprocess",
        "loop": "an event loop",
        "free": "forks",
        "held": "state holds a lock that is acquired",
        "native": "a native library runs",
        "joined": "forks",
        "thread": "'server' is running",
        "fork": "forks",
        "spawn": "the start method is 'spawn'",
    }
    assert {title: text for title, text in found.items() if expected[title] not in text} == {}
    assert found.keys() == expected.keys()


MODULE_GENERATOR = """
import dsm_native as dsm, helper
with dsm.Pool(1, maxtasksperchild=1) as pool:
    print(len(set(pool.map(helper.draw, range(2), 1))))
"""


def test_each_worker_has_its_own_generator_of_an_imported_module(tmp_path):
    (tmp_path / "helper.py").write_text(
        "import random\nrng = random.Random()\ndef draw(_):\n    return rng.random()\n"
    )
    assert run(tmp_path, MODULE_GENERATOR).stdout == "2\n"


SEEDED = """
import random, numpy as np, dsm_native as dsm, threading
random.seed(1), np.random.seed(1)
def draw(_):
    return random.random(), np.random.rand()
if __name__ == "__main__":
    for _ in range(2):
        with dsm.Pool(1, maxtasksperchild=1) as pool:
            print([len(set(numbers)) for numbers in zip(*pool.map(draw, range(2), 1))])
        threading.Thread(target=threading.Event().wait, daemon=True).start()
"""


def test_global_generators_differ_between_workers_with_and_without_a_fork(tmp_path):
    assert run(tmp_path, SEEDED).stdout == "[2, 2]\n" * 2


LATER = """
import numpy as np, dsm_native as dsm
class Model:
    def predict(self):
        return "old"
def read(_):
    return int(table[0]), id(table) == address, Model().predict()
table = np.zeros(1 << 17)
address = id(table)
with dsm.Pool(1) as pool:
    for first in (0, 5, 0):
        table[0] = first
        print(*pool.apply(read, [0]))
    def changed(self):
        return "new"
    Model.predict = changed
    print(pool.apply(read, [0])[2])
    def read(_):
        return Late()
    class Late:
        pass
    print(type(pool.apply(read, [0])) is Late, pool.apply(lambda: len(table)))
"""


def test_changes_after_the_fork_reach_the_workers_and_other_globals_are_not_sent(tmp_path):
    expected = ["0 True old", "5 False old", "0 True old", "new", "True 131072"]
    assert run(tmp_path, LATER).stdout.splitlines() == expected


KILLS = """
import os, select, signal, threading, dsm_native as dsm
from dsm_native._native.waiting import pidfd_open
def kill(pid):
    descriptor = pidfd_open(pid)
    os.kill(pid, signal.SIGKILL)
    select.select([descriptor], [], [])
def begin(given):
    global lock
    lock = given
def identify():
    with lock:
        return os.getpid(), os.getppid()
with dsm.Pool(1, begin, [threading.Lock()]) as pool:
    worker, template = pool.apply(identify)
    kill(worker)
    successor, parent = pool.apply(identify)
    print(successor != worker, parent == template != os.getpid())
    try:
        pool.apply(os._exit, [7])
    except dsm.WorkerLostError as error:
        print("status 7" in str(error))
    worker, _ = pool.apply(identify)
    kill(template)
    print(pool.apply(identify)[0] == worker)
    kill(worker)
    worker, template = pool.apply(identify)
print([os.path.exists(f"/proc/{pid}") for pid in (worker, template)])
"""


def test_killed_workers_and_a_killed_template_are_replaced(tmp_path):
    expected = ["True True", "True", "True", "[False, False]"]
    assert run(tmp_path, KILLS).stdout.splitlines() == expected


ORPHANS = """
import os, subprocess, sys
owner = "import os, dsm_native as dsm; p = dsm.Pool(1); print(p.apply(int), flush=True)"
# The template and the worker have the pipe open, so this returns only when they have exited.
done = subprocess.run([sys.executable, "-c", owner + "; os.kill(os.getpid(), 9)"], stdout=-1)
print(done.returncode, done.stdout.decode())
"""


def test_the_template_and_the_workers_exit_with_a_killed_owner(tmp_path):
    assert run(tmp_path, ORPHANS).stdout.split() == ["-9", "0"]


EXITS = """
import atexit, gzip, os, tempfile, dsm_native as dsm
def begin():
    global output, scratch
    output, scratch = gzip.open("out.gz", "wt"), tempfile.TemporaryDirectory(dir=".")
    atexit.register(print, "worker exits")
def work(text):
    output.write(text)
with dsm.Pool(1, begin) as pool:
    pool.map(work, "abc")
print(gzip.open("out.gz").read(), sorted(os.listdir()))
"""


def test_a_worker_runs_its_own_exit_handlers_and_closes_its_files(tmp_path):
    assert run(tmp_path, EXITS).stdout == "worker exits\nb'abc' ['out.gz', 'script.py']\n"


OTHER_CLUSTERS = """
import sys, warnings, dsm_native as dsm
warnings.simplefilter("error")
def work():
    return region.add("n"), dsm.attached.only(None, "work").name
with dsm.open(sys.argv[1]) as opened, dsm.Cluster(1) as own:
    region = opened.region("counts")
    with dsm.Pool(1, start_method="fork") as pool:
        print(pool.apply(work) == (1, own.name))
    print(opened.failures(), own.submit(abs, -1).result())
"""


def test_a_worker_uses_the_clusters_of_the_program_and_leaves_them_intact(tmp_path, name):
    done = run(tmp_path, OTHER_CLUSTERS, "script.py", name)
    assert (done.stdout, done.stderr) == ("True\n[] 1\n", "")


THREADS = """
import os
os.environ.pop("OPENBLAS_NUM_THREADS", None), os.environ.pop("OMP_NUM_THREADS", None)
import numpy, threadpoolctl, dsm_native as dsm
from dsm_native.nodes import thread_limits
thread_limits.processors = lambda: 1
with dsm.Pool(1, start_method="fork") as pool:
    print({one["num_threads"] for one in pool.apply(threadpoolctl.threadpool_info)})
"""


def test_a_worker_limits_the_threads_of_a_library_that_is_already_loaded(tmp_path):
    pytest.importorskip("threadpoolctl")
    assert run(tmp_path, THREADS).stdout == "{1}\n"


BATCH = """
import torch, dsm_native as dsm
[batch] = torch.utils.data.DataLoader(torch.zeros(1), num_workers=1)
def work():
    return batch.add_(1).item()
with dsm.Pool(1) as pool:
    print(pool.apply(work), batch.item())
"""


@pytest.mark.long
def test_a_worker_does_not_inherit_the_memory_of_a_batch(tmp_path):
    pytest.importorskip("torch")
    assert run(tmp_path, BATCH).stdout == "1.0 0.0\n"


UNRECOGNIZED = """
import dsm_native as dsm
IS_MAIN = __name__ == "__main__"
if IS_MAIN:
    dsm.Pool(1, start_method="spawn").terminate()
"""


def test_new_interpreters_come_with_a_warning_about_an_unrecognized_guard(tmp_path):
    assert "script.py:3 is not recognized" in run(tmp_path, UNRECOGNIZED).stderr


def test_a_start_method_is_used_or_refused(shared):
    spawn = multiprocessing.get_context("spawn")
    for settings in ({}, {"context": spawn}):
        with pytest.raises(dsm.UsageError, match="start_method="):
            dsm.Pool(1, start_method="fork" if settings else "thread", **settings)
    with pytest.raises(dsm.UsageError, match="existing cluster"):
        dsm.Pool(cluster=shared, start_method="spawn")
