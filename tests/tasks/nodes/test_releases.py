"""Tasks run the code of the process that submits them, although nodes outlive a deploy."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from contextlib import ExitStack, contextmanager

from processes import environment, eventually, run

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import clean_expired
from dsm_native._tasks.nodes import preparation, releases

SHOP = """
import os, sys, threading, time, dsm_native as dsm
from parts import prices
def report():
    return prices.PRICE
def describe():
    return os.path.realpath(os.path.dirname(__file__)), sys.prefix
def save(key, value):
    dsm.current()[key] = prices.PRICE
def write():
    dsm.current().cache("orders", save=save, write="back", flush_delay=0.01)["order"] = 1
def report_end_of_saving():
    maintenance = dsm.current().cache("orders")._maintenance
    def report():
        while maintenance.needed() or maintenance._saver.is_alive():
            time.sleep(0.01)
        dsm.current()["ended"] = True
    threading.Thread(target=report, daemon=True).start()
"""
WORKER = """
import os, sys, dsm_native as dsm
sys.path.insert(0, input())  # another argument or variable would restart the node by itself
import shop
cluster = dsm.attach(sys.argv[1])
for line in sys.stdin:
    future = cluster.submit(eval(line), retries=0)
    print(repr(future.exception(60) or future.result()))
"""


def install(folder, price):
    (folder / "parts").mkdir(parents=True, exist_ok=True)  # a namespace package
    if not (folder / "shop.py").exists():
        (folder / "shop.py").write_text(SHOP)
    (folder / "parts/prices.py").write_text(f"PRICE = {price}")
    return folder


def create_venv(folder):
    venv.create(folder, symlinks=True)
    packages = next(folder.glob("lib/*/site-packages"))
    (packages / "ours.pth").write_text(
        "\n".join(one for one in sys.path if one.endswith("-packages"))
    )
    return folder / "bin/python"


@contextmanager
def worker(name, folder, python=sys.executable):
    """Start a process of the application, and yield a function that runs a task from it."""
    with subprocess.Popen(
        [python, "-B", "-c", WORKER, name],
        env=environment(PYTHONDONTWRITEBYTECODE="1"),
        cwd=folder.parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        print(folder, file=process.stdin)

        def run(function):
            print(function, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run


def test_each_release_runs_its_own_code(name, tmp_path):
    first, second = install(tmp_path / "1", 1), install(tmp_path / "2", 22)
    current = tmp_path / "current"
    current.symlink_to(first)
    with dsm.open(name, nodes=1, stripes=16) as cluster, ExitStack() as workers:
        old = workers.enter_context(worker(name, first))
        assert old("shop.report") == "1"
        with worker(name, current) as same:  # the same files need no restart
            assert same("shop.report") == "1"
            assert same("os.getpid") == old("os.getpid")
        current.unlink()
        current.symlink_to(second)
        new = workers.enter_context(worker(name, current))
        assert new("shop.report") == "22"
        assert new("shop.describe") == repr((str(second), sys.prefix))
        assert old("shop.report") == "1"  # side by side

        install(first, 333)  # only a helper module changes
        with worker(name, first) as edited:
            assert edited("shop.report") == "333"

        with worker(name, first, create_venv(tmp_path / "venv")) as moved:
            assert moved("shop.describe") == repr((str(first), str(tmp_path / "venv")))
        assert not [event for event in cluster.failures() if event.node is not None]


def test_a_node_that_cannot_restart_refuses_the_task(name, tmp_path):
    with dsm.Cluster(nodes=1, name=name, stripes=16, recovery="none"):
        with worker(name, install(tmp_path / "1", 1)) as old:
            assert old("shop.report") == "1"
        with worker(name, tmp_path / "1", create_venv(tmp_path / "venv")) as same_modules:
            assert same_modules("shop.report") == "1"
        with worker(name, install(tmp_path / "2", 2)) as new:
            answer = new("shop.report")
    assert answer.startswith("CodeMismatchError")
    assert f"imported 'shop' from {tmp_path}/1" in answer


def test_a_node_stops_saving_for_a_program_that_has_exited(name, tmp_path):
    with dsm.Cluster(nodes=1, name=name, stripes=16) as cluster:
        with worker(name, install(tmp_path, 1)) as old:
            old("shop.write")
            eventually(lambda: cluster.default.get("order") == 1, "the node saves")
            old("shop.report_end_of_saving")
        eventually(lambda: "ended" in cluster, "the node's saver exits")
        saved = {}
        cache = cluster.cache("orders", store=saved, write="back", flush_delay=0.2)
        cache["next"] = 2
        eventually(lambda: saved == {"next": 2}, "the new backing store gets the value")
        assert "next" not in cluster


def test_an_unread_handover_lasts_as_long_as_the_cluster(name):
    with dsm.Cluster(nodes=1, name=name, stripes=16):
        releases.hand_over(name, 0, preparation.current_environment())
        file = releases._handover_file(name, 0)
        clean_expired()  # as the creation of any other cluster does
        assert os.stat(file).st_mode & 0o777 == 0o600
    assert not os.path.exists(file)


def test_an_environment_larger_than_a_record(name, tmp_path, monkeypatch):
    """Queued tasks keep the settings that they were sent with, and no checkpoint has those."""
    secret = os.urandom(20_000).hex()
    monkeypatch.setenv("SECRET", secret)
    for state in "submitter", "_imports":  # or later tests would send these variables too
        monkeypatch.setattr(preparation, state, None)
    with dsm.Cluster(nodes=1, name=name, stripes=16, faults=True) as cluster:
        assert cluster.submit(abs, 0).result() == 0
        cluster.faults.pause(0)
        futures = []
        for number in range(3):
            monkeypatch.syspath_prepend(tmp_path / str(number))
            futures.append(cluster.submit(abs, -number))
        cluster.faults.resume(0)
        assert [future.result() for future in futures] == [0, 1, 2]
        cluster.checkpoint(tmp_path / "saved")
    files = [file for file in tmp_path.rglob("*") if file.is_file()]
    assert files
    assert not any(secret[:64].encode() in file.read_bytes() for file in files)


SUCCESSOR = """
import os, sys
from dsm_native._tasks.nodes import process_tags, releases, strays
strays.tag_descendants()  # stands for the tag of the node that has started this process
os.execve = lambda *_: print((process_tags.read_tag(0) or (0, 0))[1])
releases.follow_handover(sys.argv[1], 1)
"""


def test_successor_is_no_stray_of_its_parent_while_exec_hides_its_command(name):
    with dsm.Cluster(nodes=1, name=name, stripes=16):
        releases.hand_over(name, 1, preparation.current_environment())
        assert run(SUCCESSOR, name).stdout == "0\n"


def test_node_that_another_node_starts_never_has_that_nodes_tag(name, tmp_path):
    """With that tag, it would be killed as a stray if its parent exited meanwhile."""
    (tmp_path / "sitecustomize.py").write_text(f"""
import os, resource
with open({str(tmp_path / "starts")!r}, "a") as file:
    file.write(f"{{os.getppid()}} {{resource.getrlimit(10)[0] % (1 << 22)}}\\n")
""")
    program = """
import os, sys, dsm_native as dsm
sys.path.insert(0, os.getcwd())
with dsm.open(sys.argv[1], nodes=2, stripes=16, linger=0) as cluster:
    pids = [cluster.submit(os.getpid, node=node).result() for node in range(2)]
    cluster.submit(os._exit, 1, node=1).exception()
    cluster.submit(int, node=1).result()
print(pids[0])
"""
    parent = run(program, name, cwd=tmp_path).stdout.strip()
    starts = [line.split() for line in (tmp_path / "starts").read_text().splitlines()]
    assert {worker for its_parent, worker in starts if its_parent == parent} == {"0"}
