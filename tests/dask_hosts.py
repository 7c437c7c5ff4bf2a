"""Two simulated hosts under a real Dask scheduler. Each worker has its own cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from processes import await_removal, environment, fresh_name, node_pids
from small_shm import namespaces_refusal

LOOPBACK = {"protocol": "tcp://", "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
UNSHARE = ["unshare", "--pid", "--kill-child", "--mount-proc"]
UNSHARE += ["--user", "--map-root-user"] if os.geteuid() else []
# Dask logs this, with a traceback, if a program exits during a heartbeat of its local worker.
LATE_HEARTBEAT = re.compile(
    r"^.* - distributed\.worker - ERROR - Failed to communicate with scheduler during heartbeat.*\n"
    r"(?:(?:|(?: |Traceback |The above |During handling |[\w.]*(?:Closed|Reset)Error).*)\n)*",
    re.M,
)
# Closing a local cluster stops its event loop while a `BatchedSend` of Dask still waits for its
# interval. If that expires in the loop's last iteration, asyncio logs the unread timeout.
LATE_TIMEOUT = (
    "Future exception was never retrieved\n"
    "future: <Future finished exception=TimeoutError('Timeout')>\n"
    "TimeoutError: Timeout\n"
)


def remove_dask_noise(stderr: str) -> str:
    """Remove the messages that Dask also logs, at times, at the end of a program without us."""
    return LATE_HEARTBEAT.sub("", stderr.replace(LATE_TIMEOUT, ""))


class Hosts:
    """client: for HostsExecutor. names: those of the hosts' clusters."""

    def __init__(self, client: Any, names: list[str]) -> None:
        self.client, self.names = client, names
        address = client.scheduler.address
        self.connection = f"import distributed; client = distributed.Client({address!r})"

    def create_future(self) -> Any:
        return self.client.submit(int)

    def wait_for_all(self) -> None:
        """Wait until every killed worker has been replaced."""
        self.client.wait_for_workers(len(self.names))

    def kill(self, name: str) -> None:
        """SIGKILL for the host's worker and for all nodes of its cluster."""
        workers = self.client.scheduler_info(n_workers=-1)["workers"]
        (address,) = [at for at, about in workers.items() if about["name"] == name]
        pids = self.client.run(os.getpid, workers=[address])
        for pid in [*pids.values(), *node_pids(name)]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def end(name: str) -> None:
    """Ends a host's cluster: one whose users were all killed would wait a minute for others."""
    stop = [sys.executable, "-m", "dsm_native", "stop", name]
    subprocess.run(stop, env=environment(), check=False, capture_output=True)
    await_removal(name)


@contextmanager
def dask_hosts(threads: int = 2) -> Iterator[Hosts]:
    """A scheduler with two workers for the duration of a block."""
    distributed = pytest.importorskip("distributed", reason="distributed is not installed")
    names = [fresh_name(), fresh_name()]
    words = [sys.executable, __file__, str(threads), *names]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    paths = environment(PYTHONPATH=":".join(path for path in sys.path if path))
    with subprocess.Popen(words, env=paths, text=True, **pipes) as process:
        with distributed.Client(process.stdout.readline().strip()) as client:
            client.wait_for_workers(len(names))
            yield Hosts(client, names)
        process.stdin.close()
    for name in names:
        end(name)


@contextmanager
def shared_host() -> Iterator[Hosts]:
    """One host with two worker processes, as Ray and Dask's `LocalCluster` have."""
    distributed = pytest.importorskip("distributed", reason="distributed is not installed")
    name, options = fresh_name(), {"threads_per_worker": 1, "silence_logs": 50, **LOOPBACK}
    # A nanny sets its workers' variables in this process, where they would change later tests.
    with mock.patch.dict(os.environ), distributed.Client(n_workers=2, **options) as client:
        yield Hosts(client, [name])
    end(name)


@contextmanager
def start_scheduler():
    """Yield the client of a scheduler that waits for `start_host`."""
    distributed = pytest.importorskip("distributed", reason="distributed is not installed")
    probe = partial(subprocess.run, [*UNSHARE, "true"], capture_output=True, text=True)
    if refusal := namespaces_refusal() or probe().stderr:
        pytest.xfail(f"the test needs private namespaces, which are refused: {refusal}")
    with (
        distributed.LocalCluster(n_workers=0, silence_logs=50, **LOOPBACK) as scheduler,
        distributed.Client(scheduler) as connected,
    ):
        yield connected


@contextmanager
def start_host(client, folder, workers=1, **variables):
    """Yield a process whose death kills the complete host. `folder` is on the host's path."""
    script = "mount -t tmpfs none /dev/shm || exit; " + '"$@" & ' * workers + "wait"
    words = [*UNSHARE, "sh", "-c", script, "sh"]
    words += [sys.executable, "-m", "distributed.cli.dask_worker", client.scheduler.address]
    words += ["--host", "127.0.0.1", "--dashboard-address", "127.0.0.1:0", "--no-dashboard"]
    words += ["--no-nanny", "--nthreads", "1", "--local-directory", str(folder)]
    path = ":".join(filter(None, [str(folder), *sys.path]))
    variables = environment(PYTHONPATH=path, PYTHONWARNINGS="", **variables)
    with subprocess.Popen(words, env=variables) as host:
        try:
            yield host
        finally:
            host.kill()


@contextmanager
def separate_hosts(folder):
    """Yield a counterpart of `Hosts` whose two hosts have their own /dev/shm and processes."""

    def start(name):
        running[name] = stack.enter_context(start_host(client, folder, DSM_HOST=name))

    def kill(name):
        running[name].kill()
        start(name)

    with start_scheduler() as client, ExitStack() as stack:
        running = dict.fromkeys([fresh_name(), fresh_name()])
        for name in running:
            start(name)
        client.wait_for_workers(2, timeout=90)
        create_future = partial(client.submit, int)
        yield SimpleNamespace(
            client=client, names=[*running], kill=kill, create_future=create_future
        )


def serve(threads: int, names: list[str]) -> None:
    """Runs them until standard input ends; prints the scheduler's address."""
    import dask
    from distributed import Nanny, Scheduler, SpecCluster

    # By default, a worker that is down 15 s after an earlier kill is closed and never replaced.
    dask.config.set({"distributed.deploy.lost-worker-timeout": "1h"})
    here = {"host": "127.0.0.1"}
    workers = {
        name: {
            "cls": Nanny,
            "options": {
                **here, "name": name, "nthreads": threads, "silence_logs": 50,
                "env": {"DSM_HOST": name},
            },
        }
        for name in names
    }  # fmt: skip
    scheduler = {"cls": Scheduler, "options": {**here, "dashboard": False}}
    with SpecCluster(workers, scheduler, silence_logs=50) as cluster:
        print(cluster.scheduler_address, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2:])
