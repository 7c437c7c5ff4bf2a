"""Runs a chunk of calls on the nodes of the host whose Dask or Ray worker received it.

Each worker opens the host's cluster once, and all workers of a host share it. A node retains an
unpickled initializer or function, with the parcels in it, while the worker refers to its entry.
The state of a pool has a lease instead (node_state.py).
"""

from __future__ import annotations

import contextlib
import os
import pickle
from collections.abc import Callable, Hashable
from functools import lru_cache, partial
from typing import Any

from dsm_native._base.cgroups import processors
from dsm_native._base.jobs import find_job
from dsm_native._base.per_process import declare_lock
from dsm_native._base.retention import get_retained, retain
from dsm_native._base.stale_segments import FOLDER, detached
from dsm_native._base.validation import NODES_MAX, OWN_REGIONS
from dsm_native._native.cluster.census import list_records
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.tasks.worker_channel import Function, MapResults, Supply
from dsm_native.checkpoints.visits import attach_reader
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import open as open_cluster
from dsm_native.etcd.namesakes import NAMES_MAX
from dsm_native.exceptions import DSMError, UsageError
from dsm_native.scale.batches import run_entries
from dsm_native.scale.boards import Board
from dsm_native.scale.code_changes import follow_code_changes
from dsm_native.scale.host_batches import run_batch
from dsm_native.scale.local_handles import post_foreign, select_foreign
from dsm_native.scale.messages import (
    ATOMS,
    PARCEL_BYTES_MIN,
    Chunk,
    Code,
    Deferred,
    Reply,
    decode_call,
    decode_whole,
    encode_failure,
    run_call,
)
from dsm_native.scale.meters import Address, Meter, get_meter
from dsm_native.scale.node_state import hold_lease
from dsm_native.scale.parcels import HostCopy, hold_parcel, load_private
from dsm_native.scale.sources import Source
from dsm_native.shipping.namespaces import Afresh
from dsm_native.shipping.pickling import Pickled
from dsm_native.tasks.executor import submitter_of
from dsm_native.tasks.maps import Chunked, each_of, submit_all, submit_group
from dsm_native.tasks.submitter import Submitter

HOST_VARIABLE = "DSM_HOST"  # overrides the cluster's name, as for several jobs on one machine
LINGER_S = 60  # an engine may stop all its workers between two chunks
INITIALIZED_MAX = 4  # executors per worker whose initializers' globals the nodes retain
FUNCTIONS_MAX = 64  # per executor
MAP_COPIES_MAX = 2  # of those, the copies that belong to one map. Its calls may have enlarged them.


def initialize(initializer: tuple[Any, Any]) -> None:
    """Run an initializer on a node."""
    function, arguments = initializer
    function(*arguments)


def _defer_loading(code: Code) -> Any:
    return Pickled(code.data) if type(code.data) is bytes else Deferred(load_private, code.data)


def _wrap_function(code: Code, is_whole: bool, meter: Address | None) -> Any:
    # The list counts as state, so that the cluster's own table does not retain the function.
    if meter is not None:
        return partial(run_entries, _defer_loading(code), meter, [])
    task = partial(run_call, _defer_loading(code), [])
    if is_whole:
        return Afresh(Chunked(task))
    return Afresh(task) if code.is_fresh else task


def open_host_cluster(name: str, options: dict[str, Any]) -> Cluster:
    """Open this host's cluster. One that this call creates lingers by default."""
    name = os.environ.get(HOST_VARIABLE, name)
    defaults: dict[str, Any] = {} if detached(name) else {"linger": LINGER_S}
    try:
        cluster: Cluster = open_cluster(name, **defaults | options)
    except UsageError as error:  # without options, the cluster has an owner and so no linger time
        if options and "it was created with" in str(error):
            raise UsageError(
                f"on host {os.uname().nodename!r}, {str(error).partition(';')[0]}; the engine's "
                "workers keep the cluster of an earlier pool running, so omit the setting, pass "
                f'another name as cluster="{name}2", or run `dsm stop {name}` on each host'
            ) from None
        if options:
            raise
        cluster = open_cluster(name)
    return cluster


def identify_host(name: str) -> tuple[str, int, str]:
    """Return a value that is equal for the workers that reach one cluster by this name."""
    return os.uname().nodename, os.stat(FOLDER).st_dev, os.environ.get(HOST_VARIABLE, name)


def describe_host(settings: bytes) -> tuple[Hashable, int]:
    """Return this host's identity, and the number of nodes that it has or will start."""
    name, options, *_ = pickle.loads(settings)
    host, count = identify_host(name), options.get("nodes")
    if count is None:
        with contextlib.suppress(DSMError), contextlib.closing(attach_reader(host[2])) as handle:
            count = sum(state == "up" for state, _, _ in node_table(handle).values())
    return host, count or min(processors(), NODES_MAX)


class _Runner:
    """This worker's counterpart of all executors with the same settings and initializer."""

    def __init__(self, settings: bytes, initializer: Code | None) -> None:
        name, options, retries, task_timeout = pickle.loads(settings)
        self.cluster, self.host = open_host_cluster(name, options), identify_host(name)
        executor = self.cluster.executor(
            retries=retries,
            task_timeout=task_timeout,
            initializer=None if initializer is None else initialize,
            initargs=() if initializer is None else (_defer_loading(initializer),),
        )
        self.submitter: Submitter = submitter_of(executor)
        self.submitter.at_exit = False  # or the scheduler would retain it after its last map
        self.functions: dict[tuple[bool, Code, Address | None], Function] = {}

    def prepare(self, code: Code, is_whole: bool, meter: Address | None = None) -> Function:
        """Return the entry of a function. With a meter, the code is the `Task` of a batch."""
        with _opening.get():
            if (entry := self.functions.pop((is_whole, code, meter), None)) is None:
                entry = self.submitter.encode_function(
                    _wrap_function(code, is_whole, meter), mapped=True
                )
            else:
                self.submitter.scheduler.follow(entry)
            if len(code.data) < PARCEL_BYTES_MIN:
                self.functions[is_whole, code, meter] = entry
            if code.copy_id:
                for key in [key for key in self.functions if key[1].copy_id][:-MAP_COPIES_MAX]:
                    del self.functions[key]
            if len(self.functions) > FUNCTIONS_MAX:
                del self.functions[next(iter(self.functions))]
            return entry


_runners: dict[tuple[bytes, Code | None], _Runner] = {}  # the most recently used one is last
_opening = declare_lock()


def _get_runner(settings: bytes, initializer: Code | None) -> _Runner:
    with _opening.get():
        runner = _runners.pop((settings, initializer), None)
        if runner is None or not runner.submitter.is_usable():
            runner = _Runner(settings, initializer)
        _runners[settings, initializer] = runner
        for key in [key for key in _runners if key[1]][:-INITIALIZED_MAX]:
            del _runners[key]
        return runner


def _check_users(parcel: str) -> bool:
    """Return whether the parcel is held. If not, have the nodes drop the code that contains it."""
    if get_retained((HostCopy, parcel)):
        return True
    with _opening.get():
        schedulers = {runner.submitter.scheduler for runner in _runners.values()}
        tables: list[dict[Any, Any]] = [_runners, *(one.functions for one in _runners.values())]
        while tables:
            table = tables.pop()
            for key in [key for key in table if key[1] and parcel in key[1].parcels]:
                del table[key]
    for scheduler in schedulers:
        scheduler.release_unused()
    return False


def run(chunk: Chunk, *sources: Source) -> Reply:
    """Run the calls of a chunk on the host's nodes. `sources` are those of its parcels."""
    with _opening.get():
        follow_code_changes(chunk.executor)
        meter = get_meter(chunk.executor) if chunk.form else None
    runner, board = _get_runner(chunk.settings, chunk.initializer), chunk.open_board()
    if foreign := select_foreign(chunk.handles):
        post_foreign(board, chunk.inbox, foreign)
    hold: Callable[..., HostCopy] = partial(hold_parcel, runner.cluster, board)
    copies = list(map(hold, chunk.parcels, sources))
    try:
        reply = (
            _run_calls(runner, chunk) if meter is None else _run_batch(runner, chunk, board, meter)
        )
    finally:
        copies.clear()
        for parcel in chunk.parcels:
            retain((_check_users, parcel), None, partial(_check_users, parcel))
    reply.foreign = foreign
    if chunk.lists_objects:
        with contextlib.suppress(DSMError):  # the outcomes matter more
            reply.objects = _list_objects(runner.cluster)
    return reply


def _list_objects(cluster: Cluster) -> list[tuple[str, str]]:
    """Return the kinds and names of the cluster's objects, for a comparison with those in etcd."""
    handle = cluster._handle
    regions = [
        name for name in handle.region_numbers() if name != "default" or len(cluster.default)
    ]
    objects = [("region", name) for name in regions if not name.startswith(OWN_REGIONS)]
    objects += [(kind, name) for _, kind, name, _ in list_records(handle)]
    return objects[:NAMES_MAX]


def _run_batch(runner: _Runner, chunk: Chunk, board: Board, meter: Meter) -> Reply:
    hold_lease(runner.cluster, board, chunk.form.pool)
    function = runner.prepare(chunk.function, False, meter.address)
    reply = run_batch(runner.submitter, function, chunk, meter)
    reply.host, reply.other_job = runner.host, None
    if own := find_job():
        jobs = (
            _find_job_of(one.record.pid, one.record.start_ticks) for one in reply.readings.values()
        )
        reply.other_job = next(((own, job) for job in jobs if job and job != own), None)
    return reply


@lru_cache(4 * NODES_MAX)
def _find_job_of(pid: int, _start_ticks: int) -> str:
    import psutil  # each node imports this module

    with contextlib.suppress(psutil.Error):
        return find_job(psutil.Process(pid).environ())
    return ""


def _run_calls(runner: _Runner, chunk: Chunk) -> Reply:
    outcomes = each_of(runner.submitter, _start_calls(runner, chunk))
    reply = Reply(outcomes, [])
    if not ATOMS.issuperset(map(type, outcomes)):  # a killed node's call has an exception
        reply.outcomes = [
            encode_failure(o) if isinstance(o, BaseException) else o for o in outcomes
        ]
    return reply


def _start_calls(runner: _Runner, chunk: Chunk) -> MapResults:
    submitter, calls = runner.submitter, chunk.calls
    function = runner.prepare(chunk.function, bool(chunk.whole_length))
    if chunk.whole_length:
        results = MapResults(submitter, 1, wrapped=True, whole=True)
        group = Deferred(decode_whole, calls[0], chunk.revisions)
        return submit_group(submitter, function, results, group, chunk.whole_length)
    if chunk.initializer:  # the node's own unpickling shares the initializer's globals
        plain = {*ATOMS, tuple}
        calls = [call if type(call) in plain else Deferred(decode_call, call) for call in calls]
    if chunk.revisions:
        calls = [[call, chunk.revisions] for call in calls]
    results = MapResults(submitter, submitter.width)  # not prompt: the reply needs all results
    return submit_all(submitter, Supply(function, results, calls, submitter.payloads))
