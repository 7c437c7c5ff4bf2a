"""Waits for this process's calls of actors when it closes a cluster or exits.

An actor may end right afterwards, and would drop its queued calls. The rules are those of tasks
(scheduling/finishing.py). A named actor of a cluster that stays until `dsm stop` needs no wait.
A running call cannot be cancelled, so it only loses `_is_awaited`.
"""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.exit_steps import add_step, announce_wait, is_exit_interrupted, is_exit_normal
from dsm_native._native.cluster.handle import Handle
from dsm_native._store import attached
from dsm_native._tasks.residents.actor_calls import ActorFuture, Caller, list_callers
from dsm_native._tasks.residents.actor_records import NAMED, is_endless
from dsm_native._tasks.scheduling.ctrl_c import cancelers
from dsm_native.exceptions import DSMError


def _select_callers(handle: Handle | None) -> list[Caller]:
    """Return the callers of one cluster or of all. A worker has none: the calls may need it."""
    callers = list_callers() if attached.own() is None else []
    return [one for one in callers if handle in (None, one.handle) and not one.handle.closed]


def _list_calls(caller: Caller) -> list[ActorFuture[Any]]:
    stays = is_endless(caller.handle)
    links = [one for one in [*caller.links.values()] if not (stays and one.key.startswith(NAMED))]
    return [one for link in links for one in link.list_calls() if one._method]  # no empty call


def _wait_for(calls: list[ActorFuture[Any]]) -> None:
    def is_finished() -> bool:
        while calls and (calls[-1].done() or not calls[-1]._is_awaited):
            calls.pop()
        return not calls

    def describe() -> str:
        awaited = [one for one in calls if one._is_awaited and not one.done()]
        names = sorted({f"{one._link.title}.{one._method}" for one in awaited})[:3]
        return f"{len(awaited):,} actor call{'s' * (len(awaited) > 1)} ({', '.join(names)})"

    announce_wait(is_finished, describe)
    while not is_finished():
        with contextlib.suppress(TimeoutError):  # another thread may cancel the call meanwhile
            calls[-1]._await(SLICE_S)


def finish_actor_calls(handle: Handle | None = None) -> None:
    """Wait for the present calls and their callbacks, on one cluster or on all."""
    for caller in _select_callers(handle):
        _wait_for(_list_calls(caller))
        caller.callbacks.wait()


def _cancel_calls(handle: Handle | None = None) -> None:
    for caller in _select_callers(handle):
        for future in reversed(_list_calls(caller)):  # a held call would follow its predecessor
            future._is_awaited = False
            with contextlib.suppress(DSMError):  # the cluster has stopped
                future.cancel()


def _finish_before_exit() -> None:
    if is_exit_interrupted():
        _cancel_calls()
    elif is_exit_normal():
        finish_actor_calls()


add_step("actors", _finish_before_exit)
cancelers.append(_cancel_calls)
