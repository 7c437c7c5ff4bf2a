"""Modules that create a cluster or run tasks on import do not start processes endlessly."""

from __future__ import annotations

import subprocess
import sys
import urllib.request

import pytest
from processes import environment, eventually, run

# A node that starts the cluster again exits here, which prevents endless recursion.
BOUNDED = """
import os
import dsm_native as dsm
os.environ["DEPTH"] = str(int(os.environ.get("DEPTH", 0)) + 1)
assert int(os.environ["DEPTH"]) < 4, "it starts itself again and again"
"""

APP = """
cluster = dsm.Cluster(nodes=2, stripes=64{name})
def heavy(n):
    return sum(range(n)), cluster.name == dsm.current().name
def closing(n):
    with dsm.attach(cluster.name) as same: pass
    cluster.close()
    return not same.closed and same.node_count
def request():
    return *cluster.submit(heavy, 1000).result(), cluster.map(closing, range(2))
"""

IMPORTED = """
from dataclasses import dataclass
print("imported")
@dataclass
class Point:
    x: int
def square(point): return [Point(point.x * point.x)]
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    answer = cluster.submit(square, Point(3)).result()
    print("answer", answer, type(answer[0]) is Point)
def later():
    with dsm.Cluster(nodes=1, stripes=64) as cluster: return cluster.map(square, [Point(2)])
"""


GLOBALS = """
import functools, typing
import dsm_native as dsm
Number = typing.NewType("Number", int)
@functools.cache
def cluster(): return dsm.Cluster(nodes=2, stripes=64)
@functools.cache
def fibonacci(n): return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
class Sums:
    @functools.cached_property
    def pool(self): return cluster().executor()
    def run(self, n): return pool.submit(fibonacci, Number(n)).result(20) + self.own
    @functools.cached_property
    def own(self): return 1
pool = cluster().executor(initializer=fibonacci, initargs=(3,))
print(list(pool.map(Sums().run, [10, 20])))
"""


def answered(tmp_path, source, *arguments):
    result = run(source, *arguments, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.mark.parametrize("named", [True, False])
def test_module_that_creates_a_cluster_is_imported_by_its_nodes(tmp_path, name, named):
    (tmp_path / "app.py").write_text(BOUNDED + APP.format(name=f", name={name!r}" * named))
    said = answered(tmp_path, "import app; print(app.request())")
    assert said == ["(499500, True, [2, 2])"]


def test_top_level_objects_of_a_module_are_sent_with_its_functions(tmp_path):
    (tmp_path / "sums.py").write_text(BOUNDED + GLOBALS)
    assert answered(tmp_path, BOUNDED + GLOBALS) == ["[56, 6766]"]
    assert answered(tmp_path, "import sums") == ["[56, 6766]"]


def test_unpicklable_global_is_named():
    source = "import threading; own = threading.Lock()\ndef work(): return own\n"
    found = run(f"{source}import dsm_native as dsm\ndsm.Cluster(nodes=1, stripes=64).submit(work)")
    assert "'own'" in found.stderr.splitlines()[-1]


def test_a_module_that_has_tasks_run_while_it_is_imported(tmp_path):
    (tmp_path / "imported.py").write_text(BOUNDED + IMPORTED)
    said = answered(tmp_path, "import imported; print(imported.later())")
    assert said == ["imported", "answer [Point(x=9)] True", "[[Point(x=4)]]"]


SCRIPT = """
import multiprocessing, sys
import dsm_native as dsm
cluster = dsm.Cluster(nodes=1, stripes=64{name})
def work(n):
    cluster[n] = n
    return cluster.name
if __name__ == "__main__":
    import script
    print(script.cluster.name == cluster.name)
    for method in ("spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            print(pool.map(work, [method]) == [cluster.name])
    print(sorted(cluster.default))
"""


@pytest.mark.parametrize("named", [True, False])
def test_process_that_imports_the_script_uses_its_cluster(tmp_path, name, named):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT.format(name=f", name={name!r}" * named))
    found = subprocess.run(
        [sys.executable, "./script.py"],
        env=environment(), cwd=tmp_path, capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert found.stdout.splitlines() == ["True"] * 3 + ["['forkserver', 'spawn']"], found.stderr


TASKS = """
import dsm_native as dsm
def own(n):
    with dsm.Cluster(nodes=1, stripes=64) as cluster: return cluster.submit(abs, n).result()
def lazy(n):
    import another
def runaway(n):
    with dsm.Cluster(nodes=1, stripes=64) as cluster: return cluster.submit(runaway, n).result()
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    print(cluster.submit(own, -3).result())
    for function in (lazy, runaway):
        print(cluster.submit(function, 0).exception())
"""


def test_clusters_of_tasks_are_their_own_and_bounded(tmp_path):
    (tmp_path / "another.py").write_text("import dsm_native as dsm; dsm.Cluster(nodes=1)")
    three, lazy, runaway = answered(tmp_path, TASKS)
    assert three == "3"
    assert "module 'another' is imported on a node" in lazy
    assert '`if __name__ == "__main__":`' in lazy
    assert "refused as a runaway" in runaway


WEB = """
cluster = dsm.Cluster(nodes=2, stripes=64, name=os.environ["CLUSTER"])
def heavy(n): return sum(range(n))
def app(environ, start_response):
    start_response("200 OK", [])
    return [str(cluster.submit(heavy, 1000).result()).encode()]
"""


@pytest.mark.parametrize("kind", ["sync", "gthread"])
def test_under_gunicorn(tmp_path, name, kind):
    pytest.importorskip("gunicorn")
    (tmp_path / "web.py").write_text(BOUNDED + WEB)
    log = tmp_path / "log"
    command = [sys.executable, "-m", "gunicorn", "-k", kind, "-b", "127.0.0.1:0", "web:app"]
    with log.open("w") as file:
        server = subprocess.Popen(
            command, env=environment(CLUSTER=name), cwd=tmp_path, stderr=file, stdout=file
        )
    try:
        eventually(lambda: "Listening at: " in log.read_text(), "it listens")
        address = log.read_text().partition("Listening at: ")[2].split()[0]
        for _ in range(3):
            with urllib.request.urlopen(address, timeout=60) as answer:
                assert answer.read() == b"499500"
    finally:
        server.terminate()
        server.wait(30)
