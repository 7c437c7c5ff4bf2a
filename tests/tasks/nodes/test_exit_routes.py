"""Each route by which a worker exits, and its effects. One program per route checks them all."""

import gzip
import subprocess
import sys
import zipfile
from contextlib import suppress
from typing import NamedTuple
from unittest import mock

import pytest
from processes import TIMEOUT_S, await_exit, environment, run

import dsm_native as dsm
from dsm_native._native.lifetime import limits

LIBRARY = """
import gzip, pathlib
class Batch:
    def __init__(self, shared):
        self.file, self.shared = gzip.open("module.gz", "wt"), shared
    def __del__(self):
        self.file.write(self.shared["word"])
def save(key, value):
    pathlib.Path(key).write_text(value)
"""
PROGRAM = """
import atexit, gzip, os, signal, subprocess, sys, zipfile, dsm_native as dsm
from dsm_native._tools.cli.service import stop
from node_limits import relax_limits
from processes import await_exit
name = sys.argv[1]

class Effects:
    def __init__(self):
        import library
        relax_limits()
        self.shared, self.cycle = dsm.current().region("shared"), self
        self.shared["word"] = "row"
        library.batch = library.Batch(self.shared)
        atexit.register(library.save, "handler", "row")
        atexit.register(print, "row", end="")
        self.text, Effects.zip = open("text", "w"), zipfile.ZipFile("zip", "w")
        self.text.write("row")
        self.zip.writestr("member", "row")
        self.footer = gzip.open("footer.gz", "wt")
        self.gzip = subprocess.Popen("gzip >piped.gz", shell=True, stdin=subprocess.PIPE)
        self.gzip.stdin.write(b"row")
        cache = dsm.current().cache("c", load=str, save=library.save, write="back", flush_delay=999)
        cache["cache"] = "row"
        library.save("pids", f"{{os.getpid()}} {{self.gzip.pid}}")

    def __del__(self):
        self.footer.write(self.shared["word"])
        if not dsm.current().closed:
            with dsm.current().lock("last"), open("cluster", "w") as file:
                self.shared["last"] = "row"
                file.write("row")

def start():
    global EFFECTS
    if not os.path.exists("pids"):  # or this is a replacement
        EFFECTS = Effects()

def use_node(**settings):
    sys.executor = dsm._store.attached.clusters()[0].executor(initializer=start, **settings)
    sys.executor.at(node=0).submit(int).result()

def use_deputy():
    relax_limits()
    use_node(task_timeout=1000)

def worker():
    with open("pids") as file:
        return int(file.read().split()[0])

if __name__ == "__main__":
    relax_limits()
    {}
"""
OWN = "cluster = dsm.Cluster(1, name=name, detection='relaxed'); "
OPEN = "cluster = dsm.open(name, nodes=1, detection='relaxed'); "
SAVED = "cluster = dsm.open(name, nodes=1, data_dir='data'); "
OWN_SAVED = "cluster = dsm.Cluster(1, checkpoint_interval=999, checkpoint_path=f'data/{name}'); "
NODE, ACTOR = "use_node(); ", "actor = cluster.actor(Effects); "
KILL = "os.kill(os.getpid(), signal.SIGKILL)"


class Route(NamedTuple):
    source: str
    lacks: str = ""  # the effects that may be missing


READERS = {
    "handler": lambda folder: (folder / "handler").read_text(),
    "text": lambda folder: (folder / "text").read_text(),
    "zip": lambda folder: zipfile.Path(folder / "zip", "member").read_text(),
    "finalizer": lambda folder: gzip.decompress((folder / "footer.gz").read_bytes()).decode(),
    "cluster": lambda folder: (folder / "cluster").read_text(),
    "module": lambda folder: gzip.decompress((folder / "module.gz").read_bytes()).decode(),
    "cache": lambda folder: (folder / "cache").read_text(),
    "subprocess": lambda folder: gzip.decompress((folder / "piped.gz").read_bytes()).decode(),
    "output": lambda folder: (folder / "output").read_text(),
}
ALL = " ".join(READERS)
ROUTES = {
    "owner closes": Route(OWN_SAVED + NODE + "cluster.close()"),
    "last client exits": Route(SAVED + NODE),
    "dsm stop": Route(SAVED + NODE + "stop(name)"),
    "owner is killed": Route(OWN + NODE + KILL, "cluster output"),
    "client is killed": Route(OPEN + NODE + KILL, "output"),
    "SIGTERM": Route(OPEN + NODE + "os.kill(worker(), 15); await_exit(worker())", ALL),
    "removal": Route(OWN + NODE + "cluster.add_node(); cluster.remove_node(0)"),
    "replacement": Route(OWN + "use_node(max_tasks_per_child=1); await_exit(worker())"),
    "restart": Route(OPEN + NODE + "cluster.restart_nodes()"),
    "deputy": Route(OWN + "cluster.submit(use_deputy).result(); cluster.close()"),
    "stop_actor": Route(OPEN + ACTOR + "cluster.stop_actor(actor)"),
    "actor's owner closes": Route(OWN_SAVED + ACTOR + "cluster.close()"),
    "actor's last client exits": Route(SAVED + ACTOR),
    "actor's owner is killed": Route(OWN + ACTOR + KILL, "cluster output"),
}


def list_effects(folder):
    found = set()
    for effect, read in READERS.items():
        with suppress(OSError, EOFError, zipfile.BadZipFile):
            found |= {effect} if read(folder) == "row" else set()
    return found


@pytest.mark.sampled(5)
@pytest.mark.parametrize("route", ROUTES)
def test_effects_of_an_exit(name, tmp_path, route):
    source, lacks = ROUTES[route]
    (tmp_path / "library.py").write_text(LIBRARY)
    (tmp_path / "job.py").write_text(PROGRAM.format(source))
    with open(tmp_path / "output", "a") as output, open(tmp_path / "log", "a") as log:
        words = [sys.executable, "job.py", name]
        options = {"cwd": tmp_path, "stdout": output, "stderr": log, "timeout": 3 * TIMEOUT_S}
        status = subprocess.run(words, env=environment(), check=False, **options).returncode
    assert status == (-9 if KILL in source else 0), (tmp_path / "log").read_text()
    if route == "client is killed":
        with mock.patch.multiple(limits, BUSY_S=TIMEOUT_S, EXIT_S=TIMEOUT_S):
            dsm.open(name).close()
    await_exit(*map(int, (tmp_path / "pids").read_text().split()))
    assert {*READERS} - list_effects(tmp_path) <= {*lacks.split()}
    if route == "SIGTERM":  # it only flushes
        assert list_effects(tmp_path) == {"cache"}
    else:
        assert not (tmp_path / "log").read_text()
    if "'data" in source:
        with dsm.open(name, data_dir=tmp_path / "data") as restored:
            assert restored.region("shared")["last"] == "row"


OWNERSHIP = """
import json, sys, dsm_native as dsm
from node_limits import relax_limits
class Report:
    def __init__(self, path):
        self.path, self.cycle = path, self
    def __del__(self):
        with open(self.path, "a") as file:
            json.dump(read_counts(), file)
def read_counts():
    return COUNTS
def start(argument):
    global ARGUMENT
    ARGUMENT = argument
def task():
    global REPORTS, COUNTS
    relax_limits()
    REPORTS = [Report("own")]
    COUNTS = {"sent": SENT.path}
if __name__ == "__main__":
    relax_limits()
    COUNTS, SENT = None, Report("sent")
    with dsm.Cluster(1) as cluster:
        if sys.argv[1] == "executor":
            (executor := cluster.executor()).submit(task).result()
        else:
            (pool := dsm.Pool(1, start, ["argument"], cluster=cluster)).apply(task)
    del Report.__del__
"""


@pytest.mark.parametrize("worker", ["executor", "pool"])
def test_worker_finalizes_only_its_own_objects_with_the_globals_that_they_use(tmp_path, worker):
    (tmp_path / "job.py").write_text(OWNERSHIP)
    words = [sys.executable, "job.py", worker]
    ended = subprocess.run(words, cwd=tmp_path, env=environment(), check=True, capture_output=True)
    assert (ended.stderr, (tmp_path / "own").read_text()) == (b"", '{"sent": "sent"}')
    assert {path.name for path in tmp_path.iterdir()} == {"job.py", "own"}


WRAPPER = """
import os
class Upload:
    def __init__(self, path):
        self.descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    def write(self, data):
        return os.write(self.descriptor, data)
    def flush(self):
        pass
class Waits:
    def __init__(self, wait):
        self.wait, self.log = wait, open("error", "wb", 0)
    def __del__(self):
        try:
            self.wait()
        except Exception as error:
            self.log.write(type(error).__name__.encode())
"""
LEAVES_ARCHIVE = """
import gzip, os, threading, dsm_native as dsm, library
from functools import partial
from dsm_native._native.waiting import wait_version
from node_limits import relax_limits, set_limits
from processes import await_exit
FILES = []
def poll():
    while not dsm.current().closed:
        threading.Event().wait(0.01)
def start():
    global OWN
    relax_limits()
    cluster = dsm.current()
    FILES.append(file := gzip.open("plain.gz", "wb"))
    file.write(b"row")
    {}
    return os.getpid()
relax_limits()
with dsm.Cluster(1, detection="relaxed") as cluster:
    executor = cluster.executor(max_tasks_per_child={})
    pid = executor.submit(start).result()
    {}
"""


def leave_archive(folder, source, is_replaced=False):
    (folder / "library.py").write_text(WRAPPER)
    (folder / "holder.py").touch()
    ending = (1, "await_exit(pid)") if is_replaced else (None, "")
    ended = run(LEAVES_ARCHIVE.format(source, *ending), cwd=folder)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert gzip.decompress((folder / "plain.gz").read_bytes()) == b"row"


@pytest.mark.parametrize("holder", ["FILES.append(file)", "import holder; holder.file = file"])
def test_archive_is_closed_while_the_library_below_it_works(tmp_path, holder):
    opens = "file = gzip.open(library.Upload('wrapped.gz'), 'wt'); file.write('row')"
    leave_archive(tmp_path, f"{opens}; {holder}")
    assert gzip.decompress((tmp_path / "wrapped.gz").read_bytes()) == b"row"


@pytest.mark.parametrize(
    "source",
    [
        "library.last = library.Waits(cluster.queue('empty').get)",
        "library.last = library.Waits(partial(wait_version, cluster.region('r'), 'key', 0, 999))",
        "OWN = library.Waits(lambda: cluster.submit(int).result())",
    ],
)
def test_finalizer_that_no_process_would_serve_gets_closed_error(tmp_path, source):
    leave_archive(tmp_path, source)
    assert (tmp_path / "error").read_text() == "ClosedError"


def test_replaced_node_closes_its_cluster_for_a_thread_that_waits_for_that(tmp_path):
    source = "set_limits(BUSY_S=0.01); threading.Thread(target=poll).start()"
    leave_archive(tmp_path, source, is_replaced=True)


LATE_WRITER = """
import dsm_native as dsm
from node_limits import relax_limits
class Late:
    def __init__(self):
        relax_limits()
        cluster, self.log = dsm.current(), open("log", "wb", 0)
        region, ordered = cluster.region("r"), cluster.region("s", consistency="sequential")
        cache, counter, queue = cluster.cache("c"), cluster.counter("n"), cluster.queue("q")
        atomic, array = cluster.atomic("a"), cluster.array("v", 1, "int64")
        for mapping in region, ordered, cache:
            mapping["key"] = 1
        counter.add(), queue.put(1), atomic.store(1), array.__setitem__(0, 1)
        def access(block):
            with block(slice(1)) as view:
                return view[0]
        def transact(writes):
            with region.transaction() as transaction:
                return transaction.put("key", 2) if writes else transaction["key"]
        self.writes = [
            *[lambda one=one: one.put("key", 2) for one in (region, ordered, cache)],
            *[lambda one=one: one.put_many({"key": [2]}) for one in (region, ordered, cache)],
            *[lambda one=one: one.add("key") for one in (region, ordered, cache)],
            *[lambda one=one: one.delete("key") for one in (region, ordered, cache)],
            counter.add, counter.reset, counter.delete, queue.get, lambda: queue.put(2),
            lambda: atomic.store(2), lambda: atomic.fetch_add(1),
            lambda: atomic.compare_exchange(1, 2), lambda: access(array.writing),
            lambda: transact(True),
        ]
        self.reads = [
            *[lambda one=one: one["key"] for one in (region, ordered, cache)],
            counter.get, queue.qsize, atomic.load, lambda: access(array.reading),
            lambda: transact(False),
        ]
    def __del__(self):
        for call in self.writes + self.reads:
            try:
                self.log.write(b"%d " % (call() or 0))
            except Exception as error:
                self.log.write(f"{type(error).__name__} ".encode())
"""
LEAVES_LATE_WRITER = """
import os, sys, dsm_native as dsm
from node_limits import relax_limits
def start():
    import library
    library.late = late = library.Late()
    return os.getpid(), len(late.writes), len(late.reads)
relax_limits()
with dsm.open(sys.argv[1], nodes=1, data_dir="data") as cluster:
    print(*cluster.submit(start).result())
"""


def test_finalizer_after_the_stop_reads_and_gets_closed_error_for_each_write(name, tmp_path):
    (tmp_path / "library.py").write_text(LATE_WRITER)
    ended = run(LEAVES_LATE_WRITER, name, cwd=tmp_path)
    assert ended.stderr == ""
    pid, writes, reads = map(int, ended.stdout.split())
    await_exit(pid)
    assert (tmp_path / "log").read_text().split() == ["ClosedError"] * writes + ["1"] * reads
