"""Tracks the queue items that running tasks have received from `get` and not yet acknowledged.

An open item belongs to a thread, and a node's thread outlives its tasks. When a task ends, its
thread therefore settles the items that the task has left:

    stopped or failed    They are requeued, as after the death of the process.
    returned             They stay open, for a later task to acknowledge.

A thread changes only its own entries, and adopts those of threads that have exited.
An interrupted `settle` can be repeated.
"""

from __future__ import annotations

import contextlib
from _thread import get_ident as get_ident
from typing import Any

from dsm_native._native.forks import call_in_child
from dsm_native._native.upstream import read_frames
from dsm_native.exceptions import DSMError

Taker = tuple[int, Any]  # a pid, and a thread or an asyncio task

tracking: list[bool] = []  # not empty in a process that runs tasks
# By the id of the claim: the thread, the queue, its open claims by taker, the taker and the claim.
held: dict[int, tuple[int, Any, dict[Taker, Any], Taker, Any]] = {}
_failed: set[int] = set()  # threads


def _list_own() -> list[Any]:
    thread = get_ident()
    return [entry[1:] for entry in held.copy().values() if entry[0] == thread]


def _adopt_orphans() -> None:
    """Take over the items of the threads that a task has started and that have exited."""
    thread = get_ident()
    others = {key: entry[0] for key, entry in held.copy().items() if entry[0] != thread}
    if others and thread in (alive := set(read_frames())):  # greenlets are not listed
        for key, owner in others.items():
            if owner not in alive and (entry := held.pop(key, None)):
                held[key] = thread, *entry[1:]


def note_failure() -> None:
    """Record that this thread's task has raised an exception, which a wrapper will return."""
    _adopt_orphans()
    if held and _list_own():
        _failed.add(get_ident())


def settle(has_failed: bool) -> None:
    """Settle the items of this thread's task, which has returned, or has failed or was stopped."""
    _adopt_orphans()
    has_failed = has_failed or get_ident() in _failed
    for queue, table, taker, claim in _list_own():
        if has_failed:
            if claim in (claims := table.get(taker, ())):
                claims.remove(claim)
                if not claims:
                    del table[taker]
            with contextlib.suppress(DSMError):  # it is acknowledged, or its queue is gone
                queue._requeue(claim)
        del held[id(claim)]
    _failed.discard(get_ident())


call_in_child(held.clear)
