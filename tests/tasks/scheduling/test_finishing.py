"""A normal exit or `close` waits for the submitted tasks. An exception or Ctrl-C cancels them."""

from __future__ import annotations

import os

import pytest
from processes import eventually, run

import dsm_native as dsm
from dsm_native._tools.cli import service

PROGRAM = """
import atexit, gc, os, pathlib, signal, sys, threading, time
import dsm_native as dsm
def save(number):
    time.sleep(0.02)
    pathlib.Path(sys.argv[2], str(number)).touch()
def save_all(target):
    return [target.submit(save, number) for number in range(5)]
def interrupt_submitter(pid):
    time.sleep(0.2)
    os.kill(pid, signal.SIGINT)
    time.sleep(600)
def fan_out(_=None, depth=1):
    if depth > 1:
        dsm.current().submit(fan_out, None, depth - 1)
    else:
        save_all(dsm.current())
def give_up(future):
    try: future.result(0.01)
    except TimeoutError: pass
def press_ctrl_c():
    try: os.kill(os.getpid(), signal.SIGINT); time.sleep(600)
    except KeyboardInterrupt: pass
signal.signal(signal.SIGINT, signal.default_int_handler)
cluster = dsm.open(sys.argv[1], nodes=1, stripes=16, linger=0)
"""
GIVE_UP = """
try: cluster.submit(time.sleep, 600).result(0.01)
except TimeoutError: pass
"""
CHAIN = """
def repeat(_):
    cluster.submit(time.sleep, 0.01).add_done_callback(repeat)
sys.unraisablehook = lambda report: report.exc_type is RuntimeError and [*map(save, range(5))]
repeat(None)
"""
LATE_CALLBACK = """
future = cluster.submit(time.sleep, 0.1)
future.add_done_callback(lambda _: [*map(save, range(5))])
future.result()
"""
LATE_THREAD = """
import asyncio
async def serve():
    threading.main_thread().join()
    await asyncio.gather(*map(asyncio.wrap_future, save_all(cluster)))
cluster.submit(time.sleep, 0.1).add_done_callback(id)
threading.Thread(target=asyncio.run, args=(serve(),)).start()
"""


@pytest.mark.parametrize(
    "ending",
    [
        "save_all(cluster)",
        "save_all(cluster); cluster.close(); os._exit(0)",
        "with cluster: save_all(cluster); sys.exit()",
        "with dsm.Cluster(nodes=1) as owned: results = owned.executor().map(save, range(5))",
        "cluster.map(abs, [1]); atexit.register(save_all, cluster)",
        GIVE_UP + "save_all(cluster)",
        CHAIN,
        CHAIN + "cluster.close(); os._exit(0)",
        LATE_CALLBACK,
        LATE_THREAD,
        "save_all(dsm.Cluster(nodes=1)); gc.collect()",
        "save_all(dsm.Cluster(nodes=1).executor()); gc.collect()",
        "cluster.submit(fan_out, None, 3).result()",
        "with cluster: cluster.map(fan_out, [0])",
        "cluster.executor(max_tasks_per_child=1).submit(fan_out)",
        "cluster.submit(abs, 1); press_ctrl_c(); save_all(cluster)",
        "import dsm_native.mp; pool = dsm.mp.get_context('fork').ProcessPoolExecutor(1)\n"
        "future = pool.submit(time.sleep, 0.5); save_all(pool); press_ctrl_c()\n"
        "pool.shutdown() if future.done() else future.result()",
        # Another task needs the input of the one that is given up.
        "shared = cluster.submit(time.sleep, 0.2); give_up(cluster.submit(str, shared))\n"
        "cluster.submit(lambda _: [*map(save, range(5))], shared)",
        # The callback of a task submits to an executor, in either order of their imports.
        "import dsm_native.mp; future = cluster.submit(time.sleep, 0.2)\n"
        "pool = dsm.mp.get_context('fork').ProcessPoolExecutor(1); pool.submit(int).result()\n"
        "future.add_done_callback(lambda _: save_all(pool))",
    ],
)
def test_normal_ending_finishes_the_tasks(name, tmp_path, ending):
    done = run(PROGRAM + ending, name, str(tmp_path))
    assert (done.returncode, done.stderr, len(os.listdir(tmp_path))) == (0, "", 5)


@pytest.mark.parametrize(
    "ending",
    [
        "cluster.submit(time.sleep, 600); save_all(cluster); 1 / 0",
        "cluster.executor().submit(time.sleep, 600); save_all(cluster.executor()); 1 / 0",
        "with cluster: cluster.submit(time.sleep, 600); save_all(cluster); sys.exit(1)",
        "cluster.submit(interrupt_submitter, os.getpid()); save_all(cluster)",
        "cluster.submit(interrupt_submitter, os.getpid()); save_all(cluster); cluster.close()",
        GIVE_UP,
        "give_up(cluster.submit(save, cluster.submit(str, cluster.submit(time.sleep, 600))))",
        "give_up(last := cluster.submit(save, cluster.submit(time.sleep, 600))); last.cancel()",
        "first, second = (cluster.submit(time.sleep, 600) for _ in 'ab')\n"
        "cluster.submit(max, first, second); give_up(first)",
        "cluster.submit(lambda: give_up(dsm.current().submit(time.sleep, 600))).result()",
        "cluster.submit(time.sleep, 600); save_all(cluster); press_ctrl_c(); sys.exit(1)",
        "with cluster: cluster.submit(time.sleep, 600); press_ctrl_c(); sys.exit()",
        "future = cluster.submit(interrupt_submitter, os.getpid()); save_all(cluster)\n"
        "signal.signal(signal.SIGINT, lambda *_: sys.exit(1)); future.result()",
        "import dsm_native.mp; pool = dsm.mp.get_context('fork').ProcessPoolExecutor(1)\n"
        "pool.submit(time.sleep, 600); save_all(pool); press_ctrl_c()",
    ],
)
def test_other_endings_do_not_wait(name, tmp_path, ending):
    run(PROGRAM + ending, name, str(tmp_path))
    assert not os.listdir(tmp_path)


LOSS = """
def leave_subtasks():
    dsm.current().submit(time.sleep, 600)
    save_all(dsm.current())
    return os.getpid()
pid = cluster.submit(leave_subtasks).result()
os.kill(pid, signal.SIGKILL)
print(pid, flush=True)
"""


@pytest.mark.parametrize(
    ("ending", "status"),
    [("", 1), ("try: cluster.close()\nexcept dsm.WorkerLostError as error: print(error)", 0)],
    ids=["exit", "close"],
)
def test_ending_reports_the_subtasks_of_a_killed_worker(name, tmp_path, ending, status):
    done = run(PROGRAM + LOSS + ending, name, str(tmp_path))
    report = f"process {done.stdout.split()[0]} ended before the subtasks"
    assert (done.returncode, (done.stderr if status else done.stdout).count(report)) == (status, 1)


def test_exit_follows_ctrl_c_behind_the_handler_of_polars(name, tmp_path):
    pytest.importorskip("polars")
    ending = "import polars; cluster.submit(time.sleep, 600); save_all(cluster); press_ctrl_c()"
    run(PROGRAM + ending, name, str(tmp_path))
    assert not os.listdir(tmp_path)


ACTOR = """
class Saver:
    save, sleep = staticmethod(save), staticmethod(time.sleep)
    def crash(self): os._exit(1)
    def interrupt(self, pid): interrupt_submitter(pid)
def queue_saves(actor):
    return [actor.save(number) for number in range(5)]
"""


@pytest.mark.parametrize(
    "ending",
    [
        "queue_saves(cluster.actor(Saver))",
        "queue_saves(cluster.actor(Saver, name='saver')); cluster.close(); os._exit(0)",
        "with dsm.Cluster(1) as owned: queue_saves(owned.actor(Saver, name='saver'))",
        "queue_saves(dsm.Cluster(1).actor(Saver)); gc.collect()",
        "atexit.register(queue_saves, cluster.actor(Saver))",
        "one = cluster.actor(Saver); [one.save(cluster.submit(abs, n)) for n in range(5)]",
        "cluster.actor(Saver).sleep(0.1).add_done_callback(lambda _: [*map(save, range(5))])",
        "one = cluster.actor(Saver, restart=True); one.crash(); queue_saves(one)",
        "give_up(cluster.actor(Saver).sleep(600)); queue_saves(cluster.actor(Saver))",
    ],
)
def test_normal_ending_finishes_the_calls_of_actors(name, tmp_path, ending):
    done = run(PROGRAM + ACTOR + ending, name, str(tmp_path))
    assert (done.returncode, len(os.listdir(tmp_path))) == (0, 5)
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "ending",
    [
        "one.sleep(600); queue_saves(one); 1 / 0",
        "one.sleep(600); queue_saves(one); cluster.stop_actor(one)",
        "give_up(one.sleep(600)); queue_saves(one)",
        "give_up(task := cluster.submit(time.sleep, 600)); one.save(task)",
        "one.interrupt(os.getpid()); queue_saves(one)",
        "give_up(one.save(cluster.submit(time.sleep, 600)))",
        "give_up(cluster.submit(save, one.sleep(600)))",
        "give_up(one.sleep(600)); cluster.submit(save, one.sleep(0))",
        "one.sleep(600); queue_saves(one); press_ctrl_c()",
    ],
)
def test_other_endings_do_not_wait_for_an_actor(name, tmp_path, ending):
    run(f"{PROGRAM}{ACTOR}one = cluster.actor(Saver)\n{ending}", name, str(tmp_path))
    assert not os.listdir(tmp_path)


def test_exit_leaves_its_call_to_a_named_actor_that_stays(name, tmp_path):
    ending = """
class Copier:
    def copy(self, folder):
        dsm.current().queue("go").get()
        pathlib.Path(folder, "done").touch()
cluster.actor(Copier, name="copier").copy(sys.argv[2])
"""
    try:
        done = run(PROGRAM.replace("linger=0", "linger=None") + ending, name, str(tmp_path))
        assert (done.returncode, os.listdir(tmp_path)) == (0, [])
        with dsm.attach(name) as cluster:
            cluster.queue("go").put(1)
            eventually(lambda: os.listdir(tmp_path), "the queued call to finish")
    finally:
        service.stop(name)
