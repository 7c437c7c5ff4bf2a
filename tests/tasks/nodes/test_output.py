"""The submitter sees the output of its tasks, line by line."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest import mock

import pytest
from processes import await_exit, environment

import dsm_native as dsm
from dsm_native._tasks.nodes import relay

PRINTS = """
import sys, dsm_native as dsm
def tell():
    print("from a task")
    print("a warning", file=sys.stderr)
with {} as cluster:
    cluster.submit(tell).result()
    print("done", flush=True)
"""


def run(opening, **streams):
    variables = {**environment(), "PYTHONUNBUFFERED": ""}
    command = [sys.executable, "-c", PRINTS.format(opening)]
    return subprocess.run(command, env=variables, text=True, timeout=100, check=True, **streams)


@pytest.mark.parametrize("opening", ["dsm.Cluster(nodes=1)", "dsm.open({!r}, nodes=1)"])
def test_output_arrives_before_the_result(name, opening):
    done = run(opening.format(name), capture_output=True)
    assert (done.stdout, done.stderr) == ("from a task\ndone\n", "a warning\n")


def test_ownerless_nodes_print_for_each_client_and_hold_no_pipe_open(name, tmp_path):
    with dsm.open(name, nodes=1) as cluster:
        cluster.submit(print, "for this process", end="").result()
        assert run(f"dsm.open({name!r})", capture_output=True).stdout == "from a task\ndone\n"
        with open(tmp_path / "log", "a") as log:
            run(f"dsm.open({name!r})", stdout=log)
    assert (tmp_path / "log").read_text() == "from a task\ndone\n"


def test_a_redirection_without_append_gets_the_output_of_tasks_on_each_run(name, tmp_path):
    (tmp_path / "noisy.py").write_text(
        "import warnings\ndef work():\n    print('task')\n    warnings.warn('careful')\n"
    )
    (tmp_path / "job.py").write_text(
        "import dsm_native as dsm, noisy\nprint('before', flush=True)\n"
        f"dsm.open({name!r}).submit(noisy.work).result()\nprint('after')\n"
    )
    with dsm.open(name, nodes=1):
        for _ in range(2):
            with open(tmp_path / "log", "w") as log:
                command = [sys.executable, tmp_path / "job.py"]
                subprocess.run(command, stdout=log, stderr=log, env=environment(), check=True)
            lines = (tmp_path / "log").read_text().splitlines()
            assert (lines[:2], lines[-1]) == (["before", "task"], "after")
            assert lines[2].endswith("UserWarning: careful")


def run_on_node(name, lines, **streams):
    source = "import ctypes, os, resource, sys, zipfile, dsm_native as dsm\n"
    source += f"cluster = dsm.open({name!r}, nodes=1)\n{lines}"
    command = [sys.executable, "-c", source]
    return subprocess.run(command, env=environment(), timeout=100, check=True, **streams)


WRITES = """
def write(_):
    print("a")
    os.system("echo b > /dev/stdout")
    print("c")
    ctypes.PyDLL(None).write(1, b"d" * 3_000_000, 3_000_000)  # it holds the GIL
    ctypes.CDLL(None).printf(b"e")
    print("f", end="")
cluster.submit(write, 0).result()
os.write(1, b"|")
cluster.map(write, [0])
os.write(1, b"|")
"""


def test_output_of_all_sources_arrives_in_order_before_the_result(name, tmp_path):
    with open(tmp_path / "log", "w") as log:
        run_on_node(name, WRITES, stdout=log)
    piped = run_on_node(name, WRITES, capture_output=True).stdout
    for found in piped, (tmp_path / "log").read_bytes():
        assert found.replace(b"d" * 3_000_000, b"D")[:100] == b"a\nb\nc\nDef|" * 2


BUSY_SUBMITTER = """
def write(pid):
    import signal, threading
    from dsm_native._tasks.nodes import output, relay
    relay.TIMEOUT_S, relay.copy_descriptor = 0.05, lambda *_: None
    output._borrowed.clear()
    os.kill(pid, signal.SIGSTOP)
    threading.Timer(10 * relay.TIMEOUT_S, os.kill, [pid, signal.SIGCONT]).start()
    sys.stdout.buffer.write(bytes(3_000_000))
    relay.TIMEOUT_S = 60
    print()
cluster.submit(write, os.getpid()).result()
"""


def test_large_output_arrives_whole_in_the_file_of_an_unresponsive_submitter(name, tmp_path):
    with open(tmp_path / "log", "w") as log:
        run_on_node(name, BUSY_SUBMITTER, stdout=log)
    assert (tmp_path / "log").stat().st_size == 3_000_001


STOPPED_SUBMITTER = """
def write(pid, is_borrowed, may_copy=False):
    import signal, time
    from dsm_native._tasks.nodes import output, relay
    if not may_copy:
        relay.copy_descriptor = lambda *_: None
    os.kill(pid, signal.SIGSTOP)
    while not relay._is_stopped(pid):
        time.sleep(0.01)
    output._close_stale_files() if is_borrowed else output._borrowed.clear()
    for number in range(200):
        print(number)
    size = os.path.getsize("log")
    os.kill(pid, signal.SIGCONT)
    print("continued")
    return size
cluster.submit(exec, "import dsm_native._tasks.nodes.relay as r; r.TIMEOUT_S = 1000", {}).result()
cluster.submit(print, "start").result()
from dsm_native._tasks.nodes.relay import copy_descriptor
is_permitted = cluster.submit(copy_descriptor, os.getpid(), 1).result() is not None
assert cluster.submit(write, os.getpid(), False, True).result() > 600 or not is_permitted
assert cluster.submit(write, os.getpid(), True).result() > 1300
cluster.submit(write, os.getpid(), False).result()
print("end")
"""


def test_printing_task_does_not_wait_for_a_stopped_submitter(name, tmp_path):
    with open(tmp_path / "log", "w") as log:
        run_on_node(name, STOPPED_SUBMITTER, stdout=log, cwd=tmp_path)
    lines = [*map(str, range(200)), "continued"] * 3
    assert (tmp_path / "log").read_text().split() == ["start", *lines, "end"]


@pytest.mark.parametrize(
    "step",
    [
        "other = dsm.attach(name); other.submit(int).result(); cluster.close()",
        "if not (child := os.fork()): os.close(ends[1]); os.read(ends[0], 1); os._exit(0)\n"
        "cluster.close(); other = dsm.open(name)",
    ],
    ids=["second handle", "reopened beside a fork"],
)
def test_redirected_output_arrives_after_the_first_handle_is_closed(name, tmp_path, step):
    lines = f"""
import dsm_native._tasks.nodes.relay as relay
name, relay.TIMEOUT_S = cluster.name, 50
cluster.submit(int).result()
ends, child = os.pipe(), None
{step}
os.dup2(os.open("log", os.O_WRONLY), 1)  # the node must borrow the descriptor again
other.submit(exec, "import dsm_native._tasks.nodes.relay as r; r.TIMEOUT_S = 50", {{}}).result()
other.submit(print, "task").result()
print("main")
if child:  # as the last process, it would leave the cluster behind
    os.close(ends[1])
    os.waitpid(child, 0)
"""
    with dsm.open(name, nodes=1), open(tmp_path / "log", "w") as log:
        run_on_node(name, lines, stdout=log, cwd=tmp_path)
    assert (tmp_path / "log").read_text() == "task\nmain\n"


def test_output_follows_redirections_after_the_first_submission(name, tmp_path):
    lines = """
cluster.submit(print, "piped").result()
for path in "one", "two", "one":
    os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
    cluster.submit(print, path).result()
    cluster.submit(os.system, "echo shell").result()
    os.write(1, b"end")
os.dup2(os.open("data", os.O_WRONLY | os.O_CREAT), 1, inheritable=False)  # as close and open do
cluster.submit(print, "not for a file that has only taken the number").result()
"""
    assert run_on_node(name, lines, capture_output=True, cwd=tmp_path).stdout == b"piped\n"
    found = [(tmp_path / path).read_text() for path in ("one", "two", "data")]
    assert found == ["one\nshell\nend", "two\nshell\nend", ""]


def test_redirected_output_arrives_while_the_submitter_holds_the_gil(name, tmp_path):
    lines = """
def write():
    from dsm_native._tasks.nodes import relay
    relay.TIMEOUT_S = 60
    os.system("touch started; until [ -e held ]; do sleep 0.02; done")
    print("task")
future = cluster.submit(write)
os.system("until [ -e started ]; do sleep 0.02; done")
wait = b"touch held; timeout 50 sh -c 'until [ -s log ]; do sleep 0.02; done'"
assert ctypes.PyDLL(None).system(wait) == 0
future.result()
"""
    with open(tmp_path / "log", "w") as log:
        run_on_node(name, lines, stdout=log, cwd=tmp_path)
    assert (tmp_path / "log").read_text() == "task\n"


@pytest.mark.parametrize("ending", ["abort()", "exit(3)"])
def test_last_words_of_compiled_code_arrive(name, ending):
    lines = f"""
def fail():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.setswitchinterval(100)
    library = ctypes.PyDLL(None)
    library.write(2, b"bad input", 9)
    library.{ending}
assert cluster.executor(retries=0).submit(fail).exception()
"""
    assert run_on_node(name, lines, capture_output=True).stderr.count(b"bad input") == 1


def test_program_can_seek_in_its_redirected_output(name, tmp_path):
    lines = """
cluster.map(print, ["a", "b"])
with zipfile.ZipFile(sys.stdout.buffer, "w") as archive:
    archive.writestr("page", "text")
"""
    with open(tmp_path / "out", "w") as file:
        run_on_node(name, lines, stdout=file)
    assert (tmp_path / "out").read_bytes().startswith(b"a\nb\nPK")
    with zipfile.ZipFile(tmp_path / "out") as archive:
        assert archive.read("page") == b"text"


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("has_setsid", [True, False])
def test_subprocess_with_a_session_can_write_after_its_worker_has_exited(
    name, tmp_path, is_killed, has_setsid
):
    def spawn_like_conda(*args, spawn=os.posix_spawn, setsid=False, **options):
        if setsid:
            raise NotImplementedError
        return spawn(*args, **options)

    def start():
        if not has_setsid:
            os.posix_spawn = spawn_like_conda
        script = "until [ -e go ]; do sleep 0.05; done; seq 100000 && seq 100000 >&2 && touch done"
        sys.program = subprocess.Popen(script, shell=True, cwd=tmp_path, start_new_session=True)
        return os.getpid(), sys.program.pid

    with dsm.open(name, nodes=1) as cluster:
        worker, program = cluster.submit(start).result()
        if is_killed:
            os.kill(worker, signal.SIGKILL)
    await_exit(worker)
    (tmp_path / "go").touch()
    await_exit(program)
    assert (tmp_path / "done").exists()


@pytest.mark.parametrize(
    "change",
    [
        "sys.stdout.reconfigure(encoding='utf-8')",
        "sys.stdout = io.TextIOWrapper(sys.stdout.buffer)",
        "sys.stdout = io.TextIOWrapper(sys.stdout.detach())",
        "sys.stdout = open(1, 'w', closefd=False)",
        "sys.stdout = sys.__stdout__; sys.stdout.reconfigure(write_through=False)",
    ],
)
def test_output_arrives_after_a_task_changes_its_stream(name, change):
    lines = f"import io\ndef task(): {change}; print('a')\ncluster.submit(task).result()\n"
    lines += "print('b')"
    assert run_on_node(name, lines, stdout=subprocess.PIPE).stdout == b"a\nb\n"


def test_busy_relay_queues_more_connections_than_an_old_somaxconn(name, monkeypatch):
    limit = Path("/proc/sys/net/core/somaxconn")
    if not limit.exists() or int(limit.read_text()) < 300:
        pytest.skip("the kernel limits the backlog")
    monkeypatch.setattr("_socket.SOMAXCONN", 128)
    monkeypatch.setattr(relay, "Thread", mock.Mock())
    busy = relay._Relay(name, f"\0{name}")
    try:
        for _ in range(300):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.setblocking(False)
                connection.connect(busy.address)
    finally:
        busy.close_listener()
