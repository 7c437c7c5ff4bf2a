"""Runs a chunk of calls on the nodes of the host whose Dask or Ray worker received it.

The worker treats functions, arguments and results as bytes, so only the nodes and the submitter
need their classes. Each worker opens the host's cluster once, and all workers of a host share it.
"""

from __future__ import annotations

import os
import pickle
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.per_process import declare_lock
from dsm_native._base.stale_segments import detached
from dsm_native._native.tasks.worker_channel import MapResults
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import open as open_cluster
from dsm_native.etcd.application import observe_revisions, observed_revisions
from dsm_native.exceptions import UsageError
from dsm_native.shipping.namespaces import Afresh
from dsm_native.shipping.pickling import Pickled, pickled
from dsm_native.tasks.executor import submitter_of
from dsm_native.tasks.maps import Chunked, each_of, start_map, submit_group
from dsm_native.tasks.outcomes import failure, failure_of
from dsm_native.tasks.submitter import Submitter

HOST_VARIABLE = "DSM_HOST"  # overrides the cluster's name, to simulate hosts on one machine
LINGER_S = 60  # an engine may stop all its workers between two chunks
INITIALIZED_MAX = 4  # executors per worker whose initializers' globals the nodes retain


class Settings(NamedTuple):
    """The settings of a host's cluster and of its executor.

    Attributes:
        initializer: The pickled initializer and its arguments, or None.
        executor_id: Distinguishes executors that have the same initializer. Each one runs it again,
            because its effects may have been undone meanwhile.
    """

    cluster: str
    options: dict[str, Any]
    retries: int
    task_timeout: float | None
    initializer: bytes | None
    executor_id: bytes


class WholeChunk(NamedTuple):
    """The pickled list of `length` calls, which run in order on one copy."""

    calls: bytes
    length: int


def call(function: Any, arguments: Any) -> bytes:
    """Run one call on a node, and return its pickled outcome.

    The arguments, which may be pickled, include the etcd revisions that the caller has observed.
    The outcome includes those that the call has observed.
    """
    try:
        args, kwargs, revisions_seen = (
            pickle.loads(arguments) if type(arguments) is bytes else arguments
        )
        observe_revisions(revisions_seen)
        return pickled((True, function(*args, **kwargs), observed_revisions()))
    except BaseException as error:  # SystemExit would terminate the engine's worker
        return pickle.dumps((False, failure(error), observed_revisions()))


def initialize(initializer: tuple[Any, Any]) -> None:
    """Run an initializer on a node."""
    function, arguments = initializer
    function(*arguments)


_submitters: dict[bytes, Submitter] = {}
_opening = declare_lock()


def _get_submitter(settings: bytes) -> Submitter:
    with _opening.get():
        submitter = _submitters.pop(settings, None)
        if submitter is None or not submitter.is_usable():
            submitter = _open_submitter(*pickle.loads(settings)[:-1])
            initialized = [
                item for item in (*_submitters, settings) if pickle.loads(item).executor_id
            ]
            for item in initialized[:-INITIALIZED_MAX]:
                del _submitters[item]
        _submitters[settings] = submitter  # the most recently used one is last
        return submitter


def _open_submitter(
    name: str,
    options: dict[str, Any],
    retries: int,
    task_timeout: float | None,
    initializer: bytes | None,
) -> Submitter:
    name = os.environ.get(HOST_VARIABLE, name)
    defaults: dict[str, Any] = {} if detached(name) else {"linger": LINGER_S}  # for a new one
    try:
        cluster: Cluster = open_cluster(name, **defaults | options)
    except UsageError:  # the cluster has an owner, and so no linger time
        if options:
            raise
        cluster = open_cluster(name)
    executor = cluster.executor(
        retries=retries,
        task_timeout=task_timeout,
        initializer=None if initializer is None else initialize,
        initargs=() if initializer is None else (Pickled(initializer),),
    )
    return submitter_of(executor)


def run(settings: bytes, function: bytes, calls: bytes) -> bytes:
    """Run a function on the host's nodes for each item of a chunk, and return the outcomes."""
    submitter = _get_submitter(settings)
    items = pickle.loads(calls)
    task = partial(call, Pickled(function))
    if type(items) is WholeChunk:
        results = MapResults(submitter, 1, wrapped=True, whole=True)
        submit_group(submitter, Afresh(Chunked(task)), results, Pickled(items.calls), items.length)
    elif pickle.loads(settings).initializer:  # the node must unpickle them to share its globals
        results = start_map(submitter, task, map(Pickled, items))
    else:
        results = start_map(submitter, task, items)
    outcomes = each_of(submitter, results)
    return pickle.dumps(
        [
            # The cluster reports an exception for a call whose node was killed.
            pickle.dumps((False, failure(item), [])) if isinstance(item, BaseException) else item
            for item in outcomes
        ]
    )


def unpack_outcome(outcome: bytes) -> Any:
    """Return the result of a call, or raise its exception."""
    succeeded, value, revisions_seen = pickle.loads(outcome)
    observe_revisions(revisions_seen)
    if succeeded:
        return value
    raise failure_of(*value)
