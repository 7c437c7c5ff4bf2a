"""Runs a chunk of calls on the nodes of the host whose Dask or Ray worker received it.

Each worker opens the host's cluster once, and all workers of a host share it. A node retains an
unpickled initializer or function, with the parcels in it, while the worker refers to its entry.
The state of a pool has a lease instead (pool_state.py).
"""

from __future__ import annotations

import contextlib
import os
import pickle
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from dsm_native._base.cgroups import processors
from dsm_native._base.jobs import find_job
from dsm_native._base.per_process import declare_lock
from dsm_native._base.retention import retain
from dsm_native._base.stale_segments import FOLDER, detached
from dsm_native._base.validation import NODES_MAX
from dsm_native._base.worker_defaults import enter_host, serve_program
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.tasks.worker_channel import Function, MapResults, Supply
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native._tasks.scheduling.executor import submitter_of
from dsm_native._tasks.scheduling.maps import Chunked, each_of, submit_all, submit_group
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.namespaces import Afresh
from dsm_native._tasks.shipping.pickling import Pickled
from dsm_native.exceptions import DSMError, UsageError
from dsm_native.scale.batches import run_entries
from dsm_native.scale.boards import Board
from dsm_native.scale.code_changes import follow_code_changes
from dsm_native.scale.dask_attempts import POLL_S, Unfinished, get_attempt
from dsm_native.scale.host_batches import UNSTARTED, run_batch
from dsm_native.scale.local_handles import refuse_foreign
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
from dsm_native.scale.parcels import HostCopy, hold_parcel, is_held, load_private
from dsm_native.scale.pool_state import hold_lease
from dsm_native.scale.sources import Source

HOST_VARIABLE = "DSM_HOST"  # overrides the cluster's name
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
        self.submitter.names_items = False  # their positions in a chunk would mislead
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
    if is_held(parcel):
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
    take_records = serve_program(chunk.executor, chunk.logs, chunk.application)
    runner, board = _get_runner(chunk.settings, chunk.initializer), chunk.open_board()
    refuse_foreign(chunk.handles)
    hold: Callable[..., HostCopy] = partial(hold_parcel, runner.cluster, board)
    copies = list(map(hold, chunk.parcels, sources))
    try:
        if meter is None:
            reply = _run_calls(runner, chunk)
        else:
            reply = _run_batch(runner, chunk, board, meter)
        reply.records = take_records()
        return reply
    finally:
        copies.clear()
        for parcel in chunk.parcels:
            retain((_check_users, parcel), None, partial(_check_users, parcel))


def _run_batch(runner: _Runner, chunk: Chunk, board: Board, meter: Meter) -> Reply:
    hold_lease(runner.cluster, board, chunk.form.pool)
    function = runner.prepare(chunk.function, False, meter.address)
    reply = run_batch(runner.submitter, function, chunk, meter)
    reply.host = runner.host
    return reply


def _run_calls(runner: _Runner, chunk: Chunk) -> Reply:
    """Run the calls of an executor that no retiring worker has run."""
    attempt, submitter, calls = get_attempt(), runner.submitter, chunk.calls
    if attempt.earlier:
        calls = [call for at, call in enumerate(calls) if at not in attempt.earlier]
    results = _start_calls(runner, chunk, calls)
    while not submitter.scheduler.wait_until(lambda: not results.missing, POLL_S):
        if attempt.is_leaving() and not chunk.whole_length:
            submitter.scheduler.cancel(results, UNSTARTED)
    outcomes = each_of(submitter, results)
    if not ATOMS.issuperset(map(type, outcomes)):  # a killed node's call has an exception
        outcomes = [
            encode_failure(one) if isinstance(one, BaseException) and one is not UNSTARTED else one
            for one in outcomes
        ]
    if attempt.earlier or attempt.is_leaving():
        new = iter(outcomes)
        count = len(outcomes) + len(attempt.earlier)
        outcomes = [
            attempt.earlier[at] if at in attempt.earlier else next(new) for at in range(count)
        ]
        finished = {at: one for at, one in enumerate(outcomes) if one is not UNSTARTED}
        if len(finished) < count:
            raise Unfinished(finished)
    return Reply(outcomes)


def _start_calls(runner: _Runner, chunk: Chunk, calls: Sequence[Any]) -> MapResults:
    submitter, first = runner.submitter, max(chunk.first, 0)
    function = runner.prepare(chunk.function, bool(chunk.whole_length))
    if chunk.whole_length:
        results = MapResults(submitter, 1, wrapped=True, whole=True, first=first)
        results.name = chunk.name
        group = Deferred(decode_whole, calls[0], chunk.revisions)
        return submit_group(submitter, function, results, group, chunk.whole_length)
    if chunk.initializer:  # the node's own unpickling shares the initializer's globals
        plain = {*ATOMS, tuple}
        calls = [call if type(call) in plain else Deferred(decode_call, call) for call in calls]
    if chunk.revisions:
        calls = [[call, chunk.revisions] for call in calls]
    results = MapResults(submitter, submitter.width, first=first)  # the reply needs all results
    results.name = chunk.name
    return submit_all(submitter, Supply(function, results, calls, submitter.payloads))
