"""Real servers and job queues stop without a loss, and start again with their new variables."""

from __future__ import annotations

import importlib.metadata
import shutil
import signal
import subprocess
import sys
from urllib.request import urlopen

import pytest
from processes import TIMEOUT_S, environment, eventually, free_port
from units import unit_fixture  # noqa: F401

from dsm_native.cli import main

SHOP = """
import os, time
import dsm_native as dsm

def join():
    return dsm.open({name!r}, stripes=16, data_dir="data", checkpoint_interval={interval})

def bill(release):
    while os.environ["RELEASE"] == release:
        time.sleep(0.01)
    return os.environ["RELEASE"]

def order():
    count = join().default.add("orders")
    print(f"order {{count}} in {{os.environ['RELEASE']}}.", flush=True)
    return count
"""
CELERY = """
import os, celery, shop
app = celery.Celery(broker=os.environ["BROKER"])
order = app.task(shop.order)
"""
RQ = """
import rq
class Worker(rq.Worker):
    def subscribe(self):
        pass  # the thread for remote commands can delay the exit by a minute
"""
QUEUES = {  # the worker's command, and the code that enqueues one job
    "celery": (
        "celery -A tasks worker -c 2 --without-mingle --without-gossip",
        "import tasks; enqueue = tasks.order.delay",
    ),
    "rq": (
        "rq.cli worker --url {broker} --worker-class quick.Worker",
        "import redis, rq; jobs = rq.Queue(connection=redis.from_url(os.environ['BROKER']))\n"
        "enqueue = lambda: jobs.enqueue('shop.order')",
    ),
}
SITE = """
import os, shop
cluster = shop.join()
jobs = cluster.executor(detach=True)
if "bill" not in cluster:
    cluster["bill"] = jobs.submit(shop.bill, os.environ["RELEASE"]).id
forks = []
os.register_at_fork(after_in_child=lambda: forks.append(1))

def application(environ, start_response):
    start_response("200 OK", [])
    if environ["PATH_INFO"] == "/bill":
        return [cluster.task(cluster["bill"]).result().encode()]
    return [f"{shop.order()} {os.getpid()} {len(forks)}".encode()]
"""


def remove_container(unit, name):
    """Do what the kernel does when a container's main process has exited."""
    unit.kill()
    main(["stop", name, "--no-checkpoint"])


@pytest.fixture
def broker(tmp_path):
    redis = pytest.importorskip("redis")
    if shutil.which("redis-server") is None:
        pytest.skip("there is no redis-server on the PATH")
    port = free_port()
    words = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(words, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert any("Ready to accept" in line for line in server.stdout)
            with redis.Redis("127.0.0.1", port) as client:
                assert client.ping()
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("queue", QUEUES)
def test_warm_shutdown_of_a_job_queue_loses_no_write(unit, name, tmp_path, broker, queue):
    pytest.importorskip(queue)
    (tmp_path / "shop.py").write_text(SHOP.format(name=name, interval=3600))
    (tmp_path / "tasks.py").write_text(CELERY)
    (tmp_path / "quick.py").write_text(RQ)
    command, client = QUEUES[queue]
    for release, last in ("old", 5), ("new", 10):
        source = f"import os\n{client}\nfor _ in range(5): enqueue()"
        variables = {"BROKER": broker, "RELEASE": release, "C_FORCE_ROOT": "1"}
        subprocess.run(
            [sys.executable, "-c", source], cwd=tmp_path, env=environment(**variables), check=True
        )
        worker = unit.start("-m", *command.format(broker=broker).split(), cwd=tmp_path, **variables)
        unit.expect(f"order {last} in {release}.")
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
        remove_container(unit, name)


def find_uwsgi():
    try:
        files = importlib.metadata.files("uwsgi") or []
    except importlib.metadata.PackageNotFoundError:
        pytest.skip("uWSGI is not installed")
    return next(str(file.locate()) for file in files if file.name == "uwsgi")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", ["", "--lazy-apps"])
def test_uwsgi_recycles_its_workers_and_stops(unit, name, tmp_path, options):
    interval = 3600 if options else 0.001  # so that a thread of the master is busy at each fork
    (tmp_path / "shop.py").write_text(SHOP.format(name=name, interval=interval))
    (tmp_path / "web.py").write_text(SITE)
    address = f"127.0.0.1:{free_port()}"
    words = [find_uwsgi(), "--master", "--http-socket", address, "--module", "web", "--need-app"]
    words += ["--virtualenv", sys.prefix, "--max-requests", "2", "--min-worker-lifetime", "0"]
    launcher = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"

    def get(path):
        with urlopen(f"http://{address}{path}", timeout=TIMEOUT_S) as response:
            return response.read().decode()

    for starts, release in enumerate(["old", "new"]):
        server = unit.start("-c", launcher, *words, *options.split(), cwd=tmp_path, RELEASE=release)
        eventually(lambda n=starts: unit.log.count("spawned uWSGI master") > n, "uWSGI listens")
        counts, pids, forks = zip(*(get("/").split() for _ in range(5)), strict=True)
        assert list(map(int, counts)) == [5 * starts + one for one in range(1, 6)]
        assert len(set(pids)) == 3
        assert set(forks) == {"0" if options == "--lazy-apps" else "1"}
        if release == "new":
            assert [get("/bill"), get("/bill")] == ["new", "new"]  # the first ends its worker
        # uWSGI calls `exit` in its signal handler. With any application, that deadlocks a worker
        # that is inside `malloc`, so the worker must be idle, and not being recycled.
        served = 5 if release == "old" else 12
        eventually(lambda n=served: unit.log.count("] GET /") == n, "the last request has ended")
        server.send_signal(signal.SIGINT)
        assert server.wait(TIMEOUT_S) == 0
        remove_container(unit, name)
    assert "Traceback" not in unit.log
    assert "NO MERCY" not in unit.log  # uWSGI has killed a worker
