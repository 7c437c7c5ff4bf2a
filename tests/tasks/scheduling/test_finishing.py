"""A normal exit or `close` waits for the submitted tasks. An exception or Ctrl-C cancels them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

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
def ignore_interrupts():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    dsm.current().region("r")["ignores"] = True
    time.sleep(600)
def fan_out(_=None, depth=1):
    if depth > 1:
        dsm.current().submit(fan_out, None, depth - 1)
    else:
        save_all(dsm.current())
def time_out(future):
    try: future.result(0)
    except TimeoutError: return future
def catch_ctrl_c(wait):
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    try: signal.setitimer(signal.ITIMER_REAL, 0.3); wait()
    except KeyboardInterrupt: pass
def create_pool():
    import dsm_native.mp
    return dsm.mp.get_context('fork').ProcessPoolExecutor(1)
def press_ctrl_c():
    try: os.kill(os.getpid(), signal.SIGINT); time.sleep(600)
    except KeyboardInterrupt: pass
signal.signal(signal.SIGINT, signal.default_int_handler)
cluster = dsm.open(sys.argv[1], nodes=1, stripes=16, linger=0)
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


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    "ending",
    [
        "save_all(cluster)",
        "save_all(cluster); cluster.close(); os._exit(0)",
        "with cluster: save_all(cluster); sys.exit()",
        "with dsm.Cluster(nodes=1) as owned: results = owned.executor().map(save, range(5))",
        "cluster.map(abs, [1]); atexit.register(save_all, cluster)",
        "time_out(save_all(cluster)[-1])",
        CHAIN,
        CHAIN + "cluster.close(); os._exit(0)",
        LATE_CALLBACK,
        LATE_THREAD,
        "save_all(dsm.Cluster(nodes=1)); gc.collect()",
        "save_all(dsm.Cluster(nodes=1).executor()); gc.collect()",
        "cluster.submit(fan_out, None, 3).result()",
        "with cluster: cluster.map(fan_out, [0])",
        "cluster.executor(max_tasks_per_child=1).submit(fan_out)",
        "cluster.submit(lambda: time_out(save_all(dsm.current())[-1]) and 0).result()",
        "save_all(cluster); press_ctrl_c()",
        "save_all(cluster)\ntry: raise KeyboardInterrupt\nexcept BaseException: cluster.close()",
        "save_all(pool := create_pool()); press_ctrl_c()",
        # Ctrl-C in a wait spares the tasks of other executors, and later ones.
        "future = cluster.executor().submit(time.sleep, 600); save_all(cluster)\n"
        "catch_ctrl_c(future.result)",
        "catch_ctrl_c(cluster.submit(time.sleep, 600).result); save_all(cluster)",
        "future = cluster.submit(ignore_interrupts)\n"
        "while 'ignores' not in cluster.region('r'): time.sleep(0.01)\n"
        "future.interrupt(); save_all(cluster)",
        # The callback of a task submits to an executor, in either order of their imports.
        "import dsm_native.mp; future = cluster.submit(time.sleep, 0.2)\n"
        "pool = create_pool(); pool.submit(int).result()\n"
        "future.add_done_callback(lambda _: save_all(pool))",
    ],
)
def test_normal_ending_finishes_the_tasks(name, tmp_path, ending):
    done = run(PROGRAM + ending, name, str(tmp_path))
    assert (done.returncode, done.stderr, len(os.listdir(tmp_path))) == (0, "", 5)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "ending",
    [
        "cluster.submit(time.sleep, 600); save_all(cluster); 1 / 0",
        "cluster.executor().submit(time.sleep, 600); save_all(cluster.executor()); 1 / 0",
        "with cluster: cluster.submit(time.sleep, 600); save_all(cluster); sys.exit(1)",
        "cluster.submit(interrupt_submitter, os.getpid()); save_all(cluster)",
        "cluster.submit(interrupt_submitter, os.getpid()); save_all(cluster); cluster.close()",
        "future = cluster.submit(time.sleep, 600); save_all(cluster)\n"
        "save_all(cluster.executor()); catch_ctrl_c(future.result)",
        "future = (pool := cluster.executor()).submit(time.sleep, 600)\n"
        "save_all(pool); catch_ctrl_c(future.exception)",
        "cluster.executor().submit(time.sleep, 600); save_all(cluster)\n"
        "catch_ctrl_c(lambda: cluster.map(abs, [1]))",
        "results = (pool := cluster.executor()).map(time.sleep, [600])\n"
        "save_all(pool); catch_ctrl_c(results.__next__)",
        "future = (pool := create_pool()).submit(time.sleep, 600)\n"
        "save_all(pool); catch_ctrl_c(future.result)",
        "(pool := create_pool()).submit(time.sleep, 600); save_all(pool); raise KeyboardInterrupt",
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


ACTOR = """
class Saver:
    save, sleep = staticmethod(save), staticmethod(time.sleep)
    def crash(self): os._exit(1)
    def interrupt(self, pid): interrupt_submitter(pid)
    def save_five(self):
        time.sleep(1.2)  # longer than a stop lets it run
        [*map(save, range(5))]
def cancel_running(actor, method="save_five", *args):
    future = getattr(actor, method)(*args)
    while not (future.running() or future.done()): time.sleep(0.01)
    assert not future.cancel()
def queue_saves(actor):
    return [actor.save(number) for number in range(5)]
"""


@pytest.mark.sampled(4)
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
        "time_out(queue_saves(cluster.actor(Saver))[0]); press_ctrl_c()",
        "cancel_running(cluster.actor(Saver, restart=True))",
        "cancel_running(cluster.actor(Saver, name='saver'))",
    ],
)
def test_normal_ending_finishes_the_calls_of_actors(name, tmp_path, ending):
    done = run(PROGRAM + ACTOR + ending, name, str(tmp_path))
    assert (done.returncode, len(os.listdir(tmp_path))) == (0, 5)
    assert "Traceback" not in done.stderr


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "ending",
    [
        "one.sleep(600); queue_saves(one); 1 / 0",
        "one.sleep(600); queue_saves(one); cluster.stop_actor(one)",
        "one.sleep(600); catch_ctrl_c(queue_saves(one)[0].result)",
        "one.interrupt(os.getpid()); queue_saves(one)",
        "one.sleep(600); queue_saves(one); catch_ctrl_c(cluster.submit(time.sleep, 600).result)",
        "cluster.submit(time.sleep, 600); catch_ctrl_c(one.sleep(600).result)",
        "cancel_running(cluster.actor(Saver, name='saver', restart=True), 'sleep', 600)",
    ],
)
def test_other_endings_do_not_wait_for_an_actor(name, tmp_path, ending):
    run(f"{PROGRAM}{ACTOR}one = cluster.actor(Saver)\n{ending}", name, str(tmp_path))
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("ending", "work"),
    [
        ("cluster.submit(time.sleep, 600); save_all(cluster)", "6 tasks of cluster"),
        ("(one := cluster.actor(Saver)).sleep(600); queue_saves(one)", "6 actor calls (Saver.save"),
        ("(pool := create_pool()).submit(time.sleep, 600); save_all(pool)", "6 calls of a Process"),
        ("atexit.register(cluster.submit, time.sleep, 600); cluster.map(abs, [1])", "1 task of"),
    ],
)
def test_slow_exit_names_its_work_and_fails_after_ctrl_c(name, tmp_path, ending, work):
    program = f"{PROGRAM}{ACTOR}dsm._base.exit_steps.QUIET_S = 0\n{ending}"
    command = [sys.executable, "-c", program, name, str(tmp_path)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert f"the exit waits for {work}" in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, os.listdir(tmp_path)) == (1, [])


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
