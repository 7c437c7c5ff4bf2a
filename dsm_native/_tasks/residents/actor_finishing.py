"""Waits for this process's calls of actors when it closes a cluster or exits.

An actor may end right afterwards, and would drop its queued calls. The rules are those of tasks
(scheduling/finishing.py). A named actor of a cluster that stays until `dsm stop` needs no wait.
"""

from __future__ import annotations

from dsm_native._base.exit_steps import add_step, is_exit_normal
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._store import attached
from dsm_native._tasks.residents.actor_calls import list_callers
from dsm_native._tasks.residents.actor_records import NAMED


def _stays(handle: Handle) -> bool:
    is_endless = header.read_seconds(handle.descriptor, "linger") > header.LINGER_MAX_S
    return is_endless and not header.has_owner(handle.descriptor)


def finish_actor_calls(handle: Handle | None = None) -> None:
    """Wait for the present calls and their callbacks, on one cluster or on all.

    A worker does not wait, because the calls may need it.
    """
    for caller in list_callers() if attached.own() is None else ():
        if handle in (None, caller.handle) and not caller.handle.closed:
            stays = _stays(caller.handle)
            for link in list(caller.links.values()):
                if not (stays and link.key.startswith(NAMED)):
                    link.await_calls()
            caller.callbacks.wait()


def _finish_before_exit() -> None:
    if is_exit_normal():
        finish_actor_calls()


add_step("actors", _finish_before_exit)
