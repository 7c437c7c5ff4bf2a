"""The state of a session on one node: its initializer's globals, and its recent functions.

A cluster holds that state for each submitting process. Several workers of the engine submit a
pool's calls, so a node holds it here instead, by the pool's key and the functions' pickles.

The state lives as long as the pool's lease in the host's cluster. Each worker that has served the
pool renews the lease, and deletes it when the pool has ended. That takes seconds, in which a loop
may start many pools, so each one also names the submitter's latest ended pools. Only the node's
main thread runs a pool's calls.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from collections.abc import Callable, Container, Iterator
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.per_process import declare_lock
from dsm_native._base.retention import get_retained, retain
from dsm_native._cluster.worker.runner import TaskRunner
from dsm_native._native import open_items, upstream
from dsm_native._native import steady_time as time
from dsm_native._store import attached
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.scheduling import garbage
from dsm_native._tasks.scheduling.outcomes import failure
from dsm_native._tasks.shipping.namespaces import Namespaces
from dsm_native._tasks.shipping.script import MainModule
from dsm_native._tasks.shipping.sharing import forget_types
from dsm_native.exceptions import KeyNotFoundError
from dsm_native.scale._boards import Board
from dsm_native.scale._messages import Retained
from dsm_native.scale._parcels import is_loaded, load_stored

VALUES_MAX = 64  # functions and class tables that a node retains for a pool
VERSIONS_MAX = 4  # of those, for one function. The calls of each may have loaded a model.
LEASE_S = 60.0  # an engine may stop all its workers between two batches
RENEWAL_S = 1.0  # between two of a host's questions to the scheduler
_LEASES = "\0pool leases"

# ---- in a worker ---------------------------------------------------------------------------------


def hold_lease(cluster: attached.ClusterLike, board: Board, pool: str) -> None:
    """Have the nodes retain the pool's state for as long as the board has its key."""
    leases = cached_region(cluster._handle, _LEASES)

    def renew() -> bool:
        end, _ = versioned(leases, pool, 0.0)
        if not end or end > time.monotonic() + LEASE_S - RENEWAL_S:  # another worker has asked
            return bool(end)
        try:
            is_alive = board.has(pool)
        except Exception:  # the scheduler may return, or other workers may still reach it
            return _is_leased(cluster, pool)
        if is_alive:
            leases.put(pool, time.monotonic() + LEASE_S)
        else:
            with contextlib.suppress(KeyNotFoundError):
                leases.delete(pool)
        return is_alive

    if not get_retained(key := (_LEASES, pool, cluster._handle)) or pool not in leases:
        for expired in [other for other in leases if not _is_leased(cluster, other)]:
            with contextlib.suppress(KeyNotFoundError):
                leases.delete(expired)
        leases.put(pool, time.monotonic() + LEASE_S)
        retain(key, True, renew)


def _is_leased(cluster: attached.ClusterLike, pool: str) -> bool:
    end, _ = versioned(cached_region(cluster._handle, _LEASES), pool, 0.0)
    return bool(end > time.monotonic())


# ---- on a node -----------------------------------------------------------------------------------


class Loaded(NamedTuple):
    """An unpickled `Retained`.

    Attributes:
        value: The function, the definitions or the class table.
        classes: Those that have arrived by value, by their addresses in the submitter.
        namespaces: Those of its functions.
        restorers: Each restores a part of the state with which it has arrived.
    """

    value: Any
    classes: dict[int, type]
    namespaces: Namespaces
    restorers: list[Callable[[], None]]


class PoolState:
    """What a node retains for one pool. The polling thread only removes values."""

    def __init__(self) -> None:
        self.setup: tuple[int, Namespaces] | None = None  # of the initializer, once it has run
        self.classes: dict[int, type] = {}  # of the initializer, as in `Loaded`
        self._shared: Namespaces | None = None  # if the initializer uses the script
        self._values: dict[Retained, Loaded] = {}  # the most recently used one is last

    def set_up(self, initializer: Retained) -> None:
        """Run the initializer. After a failure, the next batch runs it again."""

        def decode() -> Any:
            call, self.classes = load_stored(initializer.stored)
            return call

        try:
            key = TaskRunner.current.initialize_inside(shared := Namespaces(), decode)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            from dsm_native.exceptions import InitializerError  # it imports concurrent.futures

            raise InitializerError(
                f"the initializer failed in worker {os.getpid()} on host "
                f"{os.uname().nodename!r}:\n{failure(error)[1]}"
            ) from None
        open_items.settle(False)  # its items belong to the worker, and not to the first call
        self._shared = shared if shared.shared or shared.classes else None
        self.setup = key, shared

    def load(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """Decode arguments, whose functions share the globals of the initializer."""
        return self._shared.load(decode, *encoded) if self._shared else decode(*encoded)

    def get(self, retained: Retained) -> Loaded:
        """Return the node's one copy of a value."""
        if (loaded := self._values.pop(retained, None)) is None:
            known = [*self._values.copy()]
            versions = [one for one in known if one.slot == retained.slot]
            for old in known[: 1 - VALUES_MAX] + versions[: 1 - VERSIONS_MAX]:
                self._values.pop(old, None)
            if versions:  # the functions and globals of an old one are in cycles
                garbage.collect_if_grown()
            namespaces = self._shared or Namespaces()
            load = partial(namespaces.load_retained, load_stored, retained.stored)
            pair, restorers = TaskRunner.current.load_code(load)
            loaded = Loaded(pair[0], pair[1], namespaces, restorers)
        self._values[retained] = loaded
        return loaded

    def drop_released(self) -> None:
        """Drop the values whose data the submitter has released."""
        for retained in self._values.copy():
            if not all(map(is_loaded, retained.parcels)):
                self._values.pop(retained, None)

    def clear(self) -> None:
        """Drop the globals, and the caches whose classes would keep them alive.

        The namespaces stay intact. The initializer may have installed a function that outlasts the
        pool, such as a filter of `logging`.
        """
        self.classes, self.setup, self._shared, self._values = {}, None, None, {}
        forget_types()
        for clear_cache in upstream.find("typing:_cleanups", ()):
            clear_cache()


_states: dict[str, PoolState] = {}
_in_use: list[str] = []
_uncollected: list[str] = []  # the pools whose states were dropped since the last collection
_changing = declare_lock()


@contextlib.contextmanager
def use_state(pool: str, ended: Container[str]) -> Iterator[PoolState]:
    """Provide the state of a pool for one run of calls. First free those of `ended` pools."""
    if pool not in _states and _drop_states(ended.__contains__):
        gc.collect(1)  # that is quick, and a short pool's objects are mostly young
        garbage.collect_if_grown()
    try:
        with _changing.get():
            _in_use.append(pool)
            if (state := _states.get(pool)) is None:
                state = PoolState()
                retain(
                    (PoolState, id(state)),
                    state,
                    partial(_check_lease, attached.require_own(), pool),
                )
                _states[pool] = state
        yield state
    finally:
        _in_use.clear()


def _drop_states(has_ended: Callable[[str], bool]) -> bool:
    """Drop the states of ended pools, and return whether there were any. Cycles remain."""
    with _changing.get():
        pools = [pool for pool in _states if pool not in _in_use and has_ended(pool)]
        states = [_states.pop(pool) for pool in pools]
    for state in states:
        state.clear()
    if states and isinstance(main := sys.modules["__main__"], MainModule):
        main.forget()
    _uncollected.extend(pools)
    return bool(pools)


def _check_lease(cluster: attached.ClusterLike, pool: str) -> bool:
    """Return whether the pool still has a state. One slow collection serves all ended pools."""
    if pool in _states and not _is_leased(cluster, pool):
        _drop_states(lambda other: not _is_leased(cluster, other))
    if (state := _states.get(pool)) is not None:
        state.drop_released()
        return True
    if pool in _uncollected:
        _uncollected.clear()
        gc.collect()
    return False
