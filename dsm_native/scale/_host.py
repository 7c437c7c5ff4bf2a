"""Prepares the host whose Dask or Ray worker has received a batch.

Each worker opens the host's cluster once, and all workers of a host share it. The nodes' state for
a pool or an executor has a lease (_pool_state.py).
"""

from __future__ import annotations

import contextlib
import os
import pickle
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, cast
from zlib import crc32

from dsm_native._base.cgroups import processors
from dsm_native._base.lifetime.jobs import find_job
from dsm_native._base.lifetime.stale_segments import FOLDER, detached
from dsm_native._base.per_process import declare_lock
from dsm_native._base.validation import NODES_MAX
from dsm_native._base.workers.worker_defaults import enter_host, serve_program
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.tasks.worker_channel import Function
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native._tasks.scheduling.executor import submitter_of
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.pickling import Pickled
from dsm_native.exceptions import DSMError, UsageError
from dsm_native.scale._batches import run_entries
from dsm_native.scale._code_changes import follow_code_changes
from dsm_native.scale._host_batches import BatchReply, run_batch
from dsm_native.scale._local_handles import refuse_foreign
from dsm_native.scale._messages import PARCEL_BYTES_MIN, Batch
from dsm_native.scale._meters import Address, get_meter
from dsm_native.scale._parcels import HostCopy, hold_parcel
from dsm_native.scale._pool_state import hold_lease
from dsm_native.scale._sources import Source

HOST_VARIABLE = "DSM_HOST"  # overrides the cluster's name
LINGER_S = 60  # an engine may stop all its workers between two batches
FUNCTIONS_MAX = 64  # per cluster and settings


def _name_cluster(name: str) -> str:
    """Each batch job on a host has its own cluster, because nodes have the CPUs of one job."""
    if job := find_job():
        suffix = job if job.isascii() and job.isalnum() else f"{crc32(os.fsencode(job)):08x}"
        name = f"{name[:46]}.{suffix[-16:]}"
    return os.environ.get(HOST_VARIABLE, name)


def open_host_cluster(name: str, options: dict[str, Any]) -> Cluster:
    """Open this host's cluster. One that this call creates lingers by default."""
    enter_host()
    name = _name_cluster(name)
    defaults: dict[str, Any] = {} if detached(name) else {"linger": LINGER_S}
    try:
        cluster: Cluster = open_cluster(name, **defaults | options)
    except UsageError as error:  # without options, the cluster has an owner and so no linger time
        if options and error._conflict:
            raise UsageError(
                f"on host {os.uname().nodename!r}, {error._conflict}; the engine's "
                "workers keep the cluster of an earlier pool running, so omit the setting, pass "
                f'another name as cluster="{name}2", or run `dsm stop {name}` on each host'
            ) from None
        if options:
            raise
        cluster = open_cluster(name)
    return cluster


def identify_host(name: str) -> tuple[str, int, str]:
    """Return a value that is equal for the workers that reach one cluster by this name."""
    return os.uname().nodename, os.stat(FOLDER).st_dev, _name_cluster(name)


def describe_host(settings: bytes) -> tuple[Hashable, int]:
    """Return this host's identity, and the number of nodes that it has or will start."""
    name, options, *_ = pickle.loads(settings)
    host, count = identify_host(name), options.get("nodes")
    if count is None:
        with contextlib.suppress(DSMError), contextlib.closing(attach_reader(host[2])) as handle:
            count = sum(state == "up" for state, _, _ in node_table(handle).values())
    return host, count or min(processors(), NODES_MAX)


class _Runner:
    """This worker's counterpart of all sessions with the same settings."""

    def __init__(self, settings: bytes) -> None:
        name, options, retries, task_timeout = pickle.loads(settings)
        self.cluster, self.host = open_host_cluster(name, options), identify_host(name)
        executor = self.cluster.executor(retries=retries, task_timeout=task_timeout)
        self.submitter: Submitter = submitter_of(executor)
        self.submitter.names_items = False  # their positions in a batch would mislead
        self.submitter.at_exit = False  # or the scheduler would retain it after its last map
        self._functions: dict[tuple[bytes, Address], Function] = {}

    def prepare(self, task: bytes, meter: Address) -> Function:
        """Return the entry of the function that runs a pickled `Task`."""
        with _opening.get():
            if (entry := self._functions.pop((task, meter), None)) is None:
                # The list counts as state, so that the cluster's own table does not retain it.
                function = partial(run_entries, cast(Any, Pickled(task)), meter, [])
                entry = self.submitter.encode_function(function, mapped=True)
            else:
                self.submitter.scheduler.follow(entry)
            if len(task) < PARCEL_BYTES_MIN:
                self._functions[task, meter] = entry
            if len(self._functions) > FUNCTIONS_MAX:
                del self._functions[next(iter(self._functions))]
            return entry


_runners: dict[bytes, _Runner] = {}  # by their settings
_opening = declare_lock()


def _get_runner(settings: bytes) -> _Runner:
    with _opening.get():
        runner = _runners.get(settings)
        if runner is None or not runner.submitter.is_usable():
            runner = _runners[settings] = _Runner(settings)
        return runner


def run(batch: Batch, *sources: Source) -> BatchReply:
    """Run a batch on the host's nodes. `sources` are those of its parcels."""
    with _opening.get():
        follow_code_changes(batch.session)
        meter = get_meter(batch.session)
    take_records = serve_program(batch.session, batch.logs, batch.application)
    runner, board = _get_runner(batch.settings), batch.open_board()
    refuse_foreign(batch.handles)
    hold: Callable[..., HostCopy] = partial(hold_parcel, runner.cluster, board)
    copies = list(map(hold, batch.parcels, sources))
    try:
        hold_lease(runner.cluster, board, batch.form.pool)
        function = runner.prepare(batch.task, meter.address)
        reply = run_batch(runner.submitter, function, batch, meter, take_records)
        reply.host = runner.host
        return reply
    finally:
        copies.clear()
