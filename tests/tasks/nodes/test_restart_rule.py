"""The rule for restarts, and what a worker's start and exit leave behind."""

from __future__ import annotations

import gzip
import os
import signal
import socket
import subprocess
import sys
import types

import pytest
from node_limits import set_limits
from processes import TIMEOUT_S, await_exit, eventually, run

import dsm_native as dsm
from dsm_native._native.cluster.members import decide_restart
from dsm_native._tasks.nodes import grace, strays


def test_only_consecutive_failed_starts_cause_pauses_and_giving_up():
    count, decisions = 0, []
    for _ in range(100):
        count, gives_up, pause = decide_restart(count, False)
        decisions.append((gives_up, pause))
        assert decide_restart(count, True) == (0, False, 0)
    assert decisions[:7] == [(False, pause) for pause in (0, 0, 0.05, 0.1, 0.2, 0.4, 0.8)]
    assert (decisions[7], decisions[-1]) == ((True, 1.6), (True, 25.6))


def test_only_node_of_an_opened_cluster_is_replaced_any_number_of_times(name):
    with dsm.open(name, nodes=1) as cluster:
        lost = [cluster.submit(os._exit, 3, retries=0) for _ in range(9)]
        assert cluster.submit(abs, -1).result(5 * TIMEOUT_S) == 1
        assert len({future.exception().pid for future in lost}) == 9


def test_opened_cluster_gives_up_on_failed_starts_until_the_next_call(name, tmp_path, monkeypatch):
    (tmp_path / "python").symlink_to("/bin/false")
    with dsm.open(name) as cluster, cluster.executor() as pool:
        with monkeypatch.context() as patch:
            patch.setattr(
                "dsm_native._tasks.nodes.lifetimes.command", lambda: [f"{tmp_path}/python"]
            )
            with pytest.raises(dsm.ClosedError, match="8 processes in a row"):
                pool.submit(abs, -1).result(3 * TIMEOUT_S)
        assert pool.submit(abs, -2).result(TIMEOUT_S) == 2


STOPS_DURING_START = """
import sys
from dsm_native import node
from dsm_native._native.cluster.members import clear

name, step = sys.argv[1:]
original = getattr(node, step)

def stop_first(*args):
    print(clear(name, used=True), file=sys.__stdout__, flush=True)
    return original(*args)

setattr(node, step, stop_first)
sys.argv[1:] = name, "0", "-1"
node.main()
"""


@pytest.mark.parametrize("step", ["note_command", "TaskRunner", "_start_filler"])
def test_node_exits_quietly_if_the_cluster_stops_during_its_start(name, step):
    with dsm.open(name):  # it has no node process yet
        ended = run(STOPS_DURING_START, name, step)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "True\n", "")


@pytest.mark.parametrize("group", [None, 0])
def test_subprocess_finishes_its_input_after_an_orderly_exit(name, tmp_path, group):
    def start_writer():
        set_limits(SUBPROCESS_S=5, BUSY_S=TIMEOUT_S)  # for an overloaded machine
        words = ["sh", "-c", f"cat; sleep 0.2; touch {tmp_path}/complete"]
        sys.writer = subprocess.Popen(words, stdin=subprocess.PIPE, process_group=group)
        return sys.writer.pid

    with dsm.Cluster(1, name=name) as cluster:
        pid = cluster.submit(start_writer).result(TIMEOUT_S)
    await_exit(pid)
    assert (tmp_path / "complete").exists()


LEAVES_FILES_OPEN = """
import atexit, gzip, subprocess, sys, time, dsm_native as dsm
from dsm_native._tasks.scheduling import deputies
from node_limits import relax_limits
def start(folder):
    global PIPED, PACKED
    PIPED = subprocess.Popen("cat", stdin=subprocess.PIPE, text=True)
    PACKED = gzip.open(f"{folder}/rows.gz", "wt")
    atexit.register(write, "last")
    send = deputies.Link.send
    # The cluster closes between a deputy's reply and its report that it is idle.
    deputies.Link.send = lambda link, body: (time.sleep(0.3 * (body == "done")), send(link, body))
def write(row):
    PIPED.stdin.write(row)
    PACKED.write(row)
def work(cluster, folder):
    relax_limits()
    sys.pool = cluster.executor(initializer=start, initargs=(folder,), task_timeout=1000)
    sys.pool.submit(write, "first ").result()
relax_limits()
with dsm.Cluster(1) as cluster:
    cluster.submit(work, cluster, sys.argv[1]).result()
"""


def test_deputy_that_has_just_replied_completes_its_files(tmp_path):
    assert run(LEAVES_FILES_OPEN, str(tmp_path)).stdout == "first last"
    assert gzip.decompress((tmp_path / "rows.gz").read_bytes()) == b"first last"


LEAVES_ARCHIVES_OPEN = """
import gzip, sys, dsm_native as dsm
from node_limits import relax_limits
FILES = {}
class Footer:
    def __del__(self):
        PACKED.write("row")
def start():
    global FOOTER, PACKED, NESTED
    relax_limits()
    NESTED = [[gzip.open(f"{sys.argv[1]}/nested", "wt")]]
    NESTED[0][0].write("row")
    FOOTER, PACKED = Footer(), gzip.open(f"{sys.argv[1]}/initializer", "wt")
def write():
    FILES.setdefault("rows", gzip.open(f"{sys.argv[1]}/task", "wt")).write("row")
relax_limits()
with dsm.Cluster(2, replication_factor=1) as cluster:
    pool = cluster.executor(initializer=start)
    pool.at(node=1).submit(int).result()
    cluster.executor().at(node=1).submit(write).result()
    if sys.argv[2] == "removal":
        cluster.remove_node(1)
"""


@pytest.mark.parametrize("ending", ["close", "removal"])
def test_archives_in_globals_are_complete_after_their_finalizers(tmp_path, ending):
    assert "NameError" not in run(LEAVES_ARCHIVES_OPEN, str(tmp_path), ending).stderr
    for opener in "initializer", "nested", "task":
        assert gzip.decompress((tmp_path / opener).read_bytes()) == b"row"


FINALIZER_IN_A_LIST = """
import contextlib, gzip, os, sys, threading, time, dsm_native as dsm
from node_limits import set_limits
from processes import eventually
class Writer:
    def __init__(self):
        self.path, self.kind = sys.argv[1:]
        self.cycle = self.kind == "cycle" and self
    def __del__(self):
        with gzip.open(self.path, "wt") as file:
            if self.kind == "hangs":
                threading.Event().wait()
            if self.kind == "outlasts the cluster":
                eventually(lambda: dsm.current().closed, "the cluster stops")
                time.sleep(0.3)  # enough for a process that does not wait to exit
            file.write("row")
def start():
    global WRITERS, PLAIN
    PLAIN, WRITERS = open(f"{sys.argv[1]}.txt", "w"), [Writer()]
    PLAIN.write("row")
    set_limits(REMOVED_EXIT_S=3 if sys.argv[2] == "hangs" else 45)
with dsm.Cluster(2, replication_factor=1, detection="relaxed") as cluster:
    pool = cluster.executor(initializer=start)
    pool.at(node=1).submit(int).result()
    with contextlib.suppress(dsm.WaitTimeoutError):
        cluster.remove_node(1, timeout=0.01 if sys.argv[2] == "outlasts the cluster" else 60)
    eventually(lambda: os.path.exists(sys.argv[1]), "the finalizer runs")
"""


@pytest.mark.parametrize("writer", ["plain", "cycle", "outlasts the cluster"])
def test_a_removed_node_runs_the_finalizers_inside_containers(tmp_path, writer):
    assert run(FINALIZER_IN_A_LIST, str(tmp_path / "rows"), writer).stderr == ""
    assert gzip.decompress((tmp_path / "rows").read_bytes()) == b"row"


def test_a_removed_node_warns_if_it_cannot_complete_its_files(tmp_path):
    assert "may be incomplete" in run(FINALIZER_IN_A_LIST, str(tmp_path / "rows"), "hangs").stderr
    assert (tmp_path / "rows.txt").read_text() == "row"


SLOW_EXIT = """
import atexit, ctypes, gzip, os, resource, sys, threading, time, dsm_native as dsm
from node_limits import relax_limits, set_limits
def start(path, delay):
    global PACKED
    if os.path.exists(path):  # this is the replacement
        return
    set_limits(BUSY_S=45)  # to notice the stop, and to warn
    if delay in ("handler", "thread"):
        sys.modules["dsm_native._cluster.worker.exit"].Exit._find_time_left = lambda *_: 0.5
    PACKED = gzip.open(path, "wt")
    PACKED.write("row")
    if delay == "no space":
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))
    elif delay == "slower than detection":
        atexit.register(time.sleep, 1.2)
    elif delay == "handler":
        atexit.register(threading.Event().wait)
    elif delay in ("thread", "daemon"):
        started = threading.Event()
        idle = lambda: (started.set(), threading.Event().wait())
        threading.Thread(target=idle, daemon=delay == "daemon").start()
        started.wait()
    else:
        atexit.register(ctypes.PyDLL(None).sleep, 1000)
with dsm.Cluster(1, detection=sys.argv[3]) as cluster:
    limit = 1 if "replacement" in sys.argv else None
    pool = cluster.executor(initializer=start, initargs=sys.argv[1:3], max_tasks_per_child=limit)
    pool.submit(int).result()
    pool.submit(int).result()
    if sys.argv[2] in ("handler", "held GIL"):
        set_limits(EXIT_S=0.5, KILL_S=2 if sys.argv[2] == "held GIL" else 45)
    elif sys.argv[2] == "thread":
        set_limits(KILL_S=45)
    else:
        relax_limits()
"""


@pytest.mark.parametrize("ending", ["close", "replacement"])
def test_failure_detector_spares_a_node_that_is_exiting(tmp_path, ending):
    run(SLOW_EXIT, str(tmp_path / "rows"), "slower than detection", "fast", ending)
    assert gzip.decompress((tmp_path / "rows").read_bytes()) == b"row"


@pytest.mark.parametrize("delay", ["handler", "thread", "held GIL", "no space"])
def test_warning_names_the_files_that_a_node_cannot_complete(tmp_path, delay):
    path = str(tmp_path / "rows")
    assert f"may be incomplete ({path!r})" in run(SLOW_EXIT, path, delay, "relaxed").stderr


def test_archive_is_complete_although_a_daemon_thread_uses_its_globals(tmp_path):
    assert run(SLOW_EXIT, str(tmp_path / "rows"), "daemon", "relaxed").stderr == ""
    assert gzip.decompress((tmp_path / "rows").read_bytes()) == b"row"


def test_node_that_does_not_exit_is_replaced_with_a_warning(tmp_path):
    path = str(tmp_path / "rows")
    program = SLOW_EXIT.replace("sys.argv[3]", "dsm.Detection(timeout_ms=4500)")
    assert path in run(program, path, "thread", "replacement").stderr


POOL_LEAVES_ZIP_OPEN = """
import gzip, io, sys, zipfile, dsm_native as dsm
def write():
    global ARCHIVE, BUFFER
    BUFFER = io.BufferedWriter(gzip.open(f"{sys.argv[1]}.gz", "wb"))
    BUFFER.write(b"row")
    ARCHIVE = zipfile.ZipFile(sys.argv[1], "w")
    ARCHIVE.writestr("member", "row")
with dsm.Cluster(1) as cluster:
    dsm.Pool(cluster=cluster).apply(write)
print(zipfile.ZipFile(sys.argv[1]).read("member").decode())
"""


def test_worker_of_a_pool_completes_its_archives(tmp_path):
    assert run(POOL_LEAVES_ZIP_OPEN, str(tmp_path / "rows")).stdout == "row\n"
    assert gzip.decompress((tmp_path / "rows.gz").read_bytes()) == b"row"


HANDLER_HOLDS_ARCHIVE = """
import atexit, gzip, sys, threading, types, dsm_native as dsm
from node_limits import relax_limits
def write(path):
    file = gzip.open(path, "wt")
    file.write("row")
    atexit.register(file.close)
    atexit.register(threading.Event().wait)
def delegate(path):
    from dsm_native._tasks.scheduling import deputies
    relax_limits()
    deputies.limits = types.SimpleNamespace(EXIT_S=0.5)
    dsm.current().executor(task_timeout=1000).at(node=1).submit(write, path).result()
relax_limits()
with dsm.Cluster(2, replication_factor=1) as cluster:
    cluster.submit(delegate, sys.argv[1], node=1).result()
    if sys.argv[2] == "removal":
        cluster.remove_node(1)
"""


@pytest.mark.parametrize("ending", ["close", "removal"])
def test_warning_names_the_files_of_a_deputy_that_does_not_exit(tmp_path, ending):
    path = str(tmp_path / "rows")
    assert run(HANDLER_HOLDS_ARCHIVE, path, ending).stderr.count(path) == 1


def test_child_that_a_stray_forks_during_its_release_is_released_too(monkeypatch):
    searches, released = iter([[10], [11], []]), []
    with monkeypatch.context() as patch:
        patch.setattr(
            strays, "_find_strays", lambda: [(n, os.getpid()) for n in next(searches, ())]
        )
        patch.setattr(strays, "write_tag", released.append)
        assert strays.release_strays() == released == [10, 11]


SERVERS = {
    "idle": "exec sleep 1000",
    "wakes up": "while :; do echo tick >/dev/null; sleep 0.1; done",
    "reads on": "while :; do read line; done",
}
STARTS_FILTER = """
import subprocess, sys, dsm_native as dsm
from node_limits import relax_limits, set_limits
def start():
    relax_limits()
    set_limits(FILTER_IDLE_S=float(sys.argv[2]))
    streams = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL} if sys.argv[3:] else {}
    sys.filter = subprocess.Popen(sys.argv[1], shell=True, stdin=subprocess.PIPE, **streams)
    return sys.filter.pid
relax_limits()
with dsm.Cluster(1) as cluster:
    print(cluster.submit(start).result())
"""


@pytest.mark.parametrize("server", SERVERS)
def test_filter_that_ignores_the_end_of_its_input_is_killed_with_a_warning(server):
    ended = run(STARTS_FILTER, SERVERS[server], "0.3")
    await_exit(pid := int(ended.stdout))
    assert f"killing subprocess {pid} (" in ended.stderr


def test_wait_for_a_filter_does_not_hold_the_output_open():
    pid = int(run(STARTS_FILTER, SERVERS["idle"], "1000", "no streams").stdout)
    os.kill(pid, signal.SIGKILL)  # this raises if it has not outlived the output


def test_only_computing_or_writing_counts_as_the_work_of_a_filter():
    # Whether it is runnable, CPU ticks, bytes read, bytes written and reads, within a second.
    working = [1, 0, 0, 0, 0], [0, 90, 0, 0, 0], [0, 0, 0, 4096, 0], [1, 90, 9000, 0, 9000]
    idle = [0, 0, 0, 0, 0], [0, 1, 5000, 80, 9], [1, 90, 0, 0, 9000]
    found = [grace._is_working([0] * 5, counts, 1.0) for counts in working + idle]
    assert found == [True] * len(working) + [False] * len(idle)


@pytest.mark.parametrize("progress", ["_count_unread", "_may_upload", None])
def test_slow_filter_is_not_killed_while_it_reads_or_uploads(monkeypatch, progress):
    polls, killed = [], []

    def measure(_strays):  # one small write per second, for 100 seconds
        return {1: [0, 0, 0, len(polls), 0]} if len(polls) < 100 else {}

    clock = types.SimpleNamespace(sleep=polls.append, monotonic=polls.__len__)
    replacements = {
        "time": clock,
        "os": types.SimpleNamespace(read=lambda *_: b"", getpid=os.getpid, sysconf=os.sysconf),
        "list_files": lambda *_: [],
        "_let_go_of_output": dict,
        "_measure_subprocesses": measure,
        "_find_filters": set,
        "_count_unread": lambda _: len(polls) * (progress == "_count_unread"),
        "_may_upload": lambda _: progress == "_may_upload",
        "_warn_of_kill": lambda pid, *_: killed.append(pid),
    }
    for attribute, value in replacements.items():
        monkeypatch.setattr(grace, attribute, value)
    grace.main(0.5, 30, 0, set())
    assert killed == ([] if progress else [1])


def test_unread_input_and_connections_of_a_filter_are_found():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        for sockets, may_upload in ([], False), ([client], True), ([client, server], False):
            numbers = [one.fileno() for one in sockets]
            with subprocess.Popen(
                ["sleep", "100"], stdin=subprocess.PIPE, pass_fds=numbers
            ) as child:
                os.write(child.stdin.fileno(), b"row")
                found = grace._count_unread(child.pid), grace._may_upload([child.pid])
                child.kill()
            assert found == ((3).to_bytes(4, sys.byteorder), may_upload)


def test_stopping_a_busy_actor_kills_its_stray(name):
    class Builder:
        def build(self):
            with subprocess.Popen(["sleep", "100"], process_group=0) as program:
                dsm.current()["stray"] = program.pid

    with dsm.open(name) as cluster:
        cluster.actor(Builder, name="builder").build()
        eventually(lambda: "stray" in cluster, "the program has started")
        cluster.stop_actor("builder")
        await_exit(cluster["stray"])


def test_exit_of_a_worker_spares_the_strays_of_another(name):
    def start_stray():
        sys.stray = subprocess.Popen(["sleep", "100"], process_group=0)
        return os.getpid(), sys.stray.pid

    with dsm.open(name, nodes=2) as cluster:
        first, second = (cluster.executor().at(node=node).submit for node in range(2))
        (worker, stray), (_, spared) = (
            one(start_stray).result(TIMEOUT_S) for one in (first, second)
        )
        os.kill(worker, signal.SIGKILL)
        await_exit(worker, stray)
        assert first(os.getpid).result(TIMEOUT_S) != worker
        assert second(lambda: sys.stray.poll()).result(TIMEOUT_S) is None
    await_exit(spared)
