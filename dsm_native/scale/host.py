"""What happens on a host: an engine's worker gets a chunk of calls, which the host's nodes run.

Functions, arguments and results are bytes to the worker: only nodes, and who asked, need to know
their classes. A worker opens the host's cluster once, and all workers of a host open the same.
"""

from __future__ import annotations

import os
import pickle
import threading
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.stale_segments import detached
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import open as open_cluster
from dsm_native.etcd.application import revisions, see_all
from dsm_native.exceptions import UsageError
from dsm_native.tasks.executor import ClusterExecutor
from dsm_native.tasks.maps import each_of, start_map
from dsm_native.tasks.outcomes import failure, failure_of
from dsm_native.tasks.pickling import Pickled, pickled

NAME = "DSM_HOST"  # variable that names the host's cluster; for several "hosts" on one machine
LINGER_S = 60  # a cluster outlives the workers that engines end between two chunks
INITIALIZED_MAX = 4  # executors whose initializers' globals the nodes keep for a worker


class Settings(NamedTuple):
    """Of the host's cluster and its executor.

    initializer: pickled, with its arguments. own: tells it from other executors with the same one,
    which may have been undone by now.
    """

    cluster: str
    options: dict[str, Any]
    retries: int
    task_timeout: float | None
    initializer: bytes | None
    own: bytes


def call(function: Any, arguments: Any) -> bytes:
    """On a node. What its caller has seen in etcd comes with the arguments, pickled or not, and
    what it has seen goes with its outcome."""
    try:
        args, kwargs, seen = pickle.loads(arguments) if type(arguments) is bytes else arguments
        see_all(seen)
        return pickled((True, function(*args, **kwargs), revisions()))
    except BaseException as error:  # sys.exit() would end the engine's worker
        return pickle.dumps((False, failure(error), revisions()))


def initialize(initializer: tuple[Any, Any]) -> None:
    """Runs an initializer on a node."""
    function, arguments = initializer
    function(*arguments)


_pools: dict[bytes, ClusterExecutor] = {}
_opening = threading.Lock()


def _pool(settings: bytes) -> ClusterExecutor:
    with _opening:
        found = _pools.pop(settings, None)
        if found is None or found._broken or found._scheduler.foreign or found._scheduler.gave_up:
            found = _opened(*pickle.loads(settings)[:-1])
            initialized = [each for each in (*_pools, settings) if pickle.loads(each).own]
            for each in initialized[:-INITIALIZED_MAX]:
                del _pools[each]
        _pools[settings] = found  # the last is the latest
        return found


def _opened(
    name: str,
    options: dict[str, Any],
    retries: int,
    task_timeout: float | None,
    initializer: bytes | None,
) -> ClusterExecutor:
    name = os.environ.get(NAME, name)
    defaults: dict[str, Any] = {} if detached(name) else {"linger": LINGER_S}  # only for a new one
    try:
        cluster: Cluster = open_cluster(name, **defaults | options)
    except UsageError:  # the cluster has an owner, and so no linger time
        if options:
            raise
        cluster = open_cluster(name)
    return cluster.executor(
        retries=retries,
        task_timeout=task_timeout,
        initializer=None if initializer is None else initialize,
        initargs=() if initializer is None else (Pickled(initializer),),
    )


def run(settings: bytes, function: bytes, calls: bytes) -> bytes:
    """Runs a function with each of the pickled arguments on the host's nodes; the outcomes."""
    pool = _pool(settings)
    items = pickle.loads(calls)
    if pickle.loads(settings).initializer:  # what the node itself unpickles shares its globals
        items = map(Pickled, items)
    outcomes = each_of(pool, start_map(pool, partial(call, Pickled(function)), items))
    return pickle.dumps(
        [
            # Of a call that never ended, as its node was killed, the host's cluster tells.
            pickle.dumps((False, failure(each), [])) if isinstance(each, BaseException) else each
            for each in outcomes
        ]
    )


def value_of(outcome: bytes) -> Any:
    """What a call returned; raises what it has raised."""
    good, value, seen = pickle.loads(outcome)
    see_all(seen)
    if good:
        return value
    raise failure_of(*value)
