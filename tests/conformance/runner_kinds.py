"""Every way to run a call in another process, and the optional features that each one has.

A new kind gets a row in `RUNNERS`, and then runs every test of test_runners.py. Its opener takes a
cluster's name, a number of workers and the settings of `Cluster.executor`. It yields a function
like `Executor.submit`, whose value needs only `result(timeout)`, unless the kind has "futures".
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

from cluster_pools import cluster_pool
from runner_calls import run_nested

import dsm_native as dsm
from dsm_native import mp
from dsm_native._store import attached
from dsm_native._tools.cli.service import stop as stop_cluster


class Runner(NamedTuple):
    opener: Callable
    workers: int
    features: str
    package: str = "dsm_native"  # its tests need it


@contextlib.contextmanager
def open_executor(name, workers, *, is_owned=False, **settings):
    with dsm.Cluster(workers, name=name) if is_owned else dsm.open(name, nodes=workers) as cluster:
        yield cluster.executor(**settings).submit
    if settings.get("detach"):
        with contextlib.suppress(dsm.ClusterNotFoundError):
            stop_cluster(name)  # unread results hold it


class Servant:
    def __init__(self, initializer=int, initargs=()):
        initializer(*initargs)

    def run(self, function, /, *args, **kwargs):
        return function(*args, **kwargs)


@contextlib.contextmanager
def open_actor(name, workers, **settings):
    with dsm.open(name, nodes=workers) as cluster:
        yield cluster.actor(Servant, kwargs=settings, restart=True).run


@contextlib.contextmanager
def open_pool(create, _name, workers, max_tasks_per_child=None, **settings):
    with create(workers, maxtasksperchild=max_tasks_per_child, **settings) as pool:
        yield lambda function, *args, **kwargs: SimpleNamespace(
            result=pool.apply_async(function, args, kwargs).get
        )


open_cluster_pool = partial(open_pool, cluster_pool)


@contextlib.contextmanager
def open_mp_executor(_name, workers, **settings):
    with mp.ProcessPoolExecutor(workers, **settings) as executor:
        yield executor.submit


@contextlib.contextmanager
def open_joblib(name, workers, **settings):
    import joblib

    from dsm_native.joblib_backend import ClusterBackend

    def submit(function, *args, **kwargs):
        def result(timeout):
            backend = ClusterBackend(cluster, **settings)
            parallel = joblib.Parallel(-1, backend=backend, timeout=timeout)
            return parallel([joblib.delayed(function)(*args, **kwargs)])[0]

        return SimpleNamespace(result=result)

    with dsm.open(name, nodes=workers) as cluster:
        yield submit


@contextlib.contextmanager
def open_hosts_executor(name, workers, kind="HostsExecutor", **settings):
    """Yield an executor or a pool whose only Dask worker is in this process."""
    from distributed import Client

    create = getattr(dsm.scale, kind)
    loopback = {"protocol": "tcp://", "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
    try:
        with (
            Client(processes=False, set_as_default=False, **loopback) as client,
            create(client, cluster=name, nodes=workers, linger=0, **settings) as pool,
        ):
            yield pool
    finally:
        while cluster := attached.find(name):  # the worker leaves it open
            cluster.close()


@contextlib.contextmanager
def open_hosts(name, workers, **settings):
    with open_hosts_executor(name, workers, **settings) as pool:
        yield pool.submit


@contextlib.contextmanager
def open_hosts_pool(name, workers, **settings):
    with open_hosts_executor(name, workers, "HostsPool", **settings) as pool:
        yield lambda function, *args, **kwargs: SimpleNamespace(
            result=pool.apply_async(function, args, kwargs).get
        )


@contextlib.contextmanager
def open_nested(name, workers, retries=0, task_timeout=1000, **settings):
    """Each call is a subtask with a timeout. The initializer is that of its parent."""
    with open_executor(name, workers, **settings) as submit:
        yield partial(submit, run_nested, {"retries": retries, "task_timeout": task_timeout})


# "shipping": lambdas work, and a call sees the script's globals as they were at its submission.
# "references": a call can write to the arrays of `share` and `zeros`.
POOL = "references timeouts recycling retries shipping subprocesses"
EXECUTOR = f"{POOL} futures interrupts"
DETACHED = EXECUTOR.replace("references", "")
# "children": `multiprocessing.active_children` lists the workers.
MP = "references timeouts recycling retries children"

RUNNERS = {
    "open_one_node": Runner(open_executor, 1, EXECUTOR),
    "open": Runner(open_executor, 2, EXECUTOR),
    "owner": Runner(partial(open_executor, is_owned=True), 2, EXECUTOR),
    "owner_one_node": Runner(partial(open_executor, is_owned=True), 1, EXECUTOR),
    "detached": Runner(partial(open_executor, detach=True), 2, DETACHED),
    "detached_one_node": Runner(partial(open_executor, detach=True), 1, DETACHED),
    "actor": Runner(open_actor, 1, "references futures shipping subprocesses"),
    "pool": Runner(open_cluster_pool, 2, POOL),
    "joblib": Runner(
        open_joblib, 2, "references timeouts retries shipping subprocesses", package="joblib"
    ),
    "hosts": Runner(open_hosts, 1, "timeouts retries shipping subprocesses", package="distributed"),
    "hosts_pool": Runner(open_hosts_pool, 1, "timeouts retries shipping", package="distributed"),
    "nested": Runner(open_nested, 1, "references timeouts retries shipping subprocesses"),
    "mp_pool": Runner(partial(open_pool, mp.get_context("fork").Pool), 2, MP),
    "mp_executor": Runner(open_mp_executor, 2, MP),
}


def open_runner(runner, name, **settings):
    """Return a context manager that yields the `submit` of a new runner."""
    return RUNNERS[runner].opener(name, RUNNERS[runner].workers, **settings)


def find_runners(*features):
    """Return the names of the kinds that have all of these features."""
    return [name for name, row in RUNNERS.items() if {*features} <= {*row.features.split()}]
