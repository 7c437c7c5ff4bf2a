"""Holds back the detached tasks of an earlier run until a process of the new run is ready for them.

Inside `open`, a program may not have set its variables yet, and it may be a script that lacks them.
The opener therefore only marks the programs of those tasks, and no keeper starts for a marked one.
A process resumes them at its first use of tasks, or after a delay. It stores its own launch before
it removes a mark, so the next opener repeats whatever a kill has interrupted.
"""

from __future__ import annotations

import contextlib
import os

from dsm_native._base.background import run_step
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import ON_REJOIN, Handle
from dsm_native._native.waiting import process_alive
from dsm_native.checkpoints.schedule import has_other_clients
from dsm_native.checkpoints.scope import HELD_PROGRAMS, has_held_tasks, saves_everything
from dsm_native.exceptions import DSMError
from dsm_native.nodes.launch import lacks_interpreter
from dsm_native.nodes.lifetimes import request_nodes
from dsm_native.nodes.stopping import may_start
from dsm_native.regions.hidden import cached_region
from dsm_native.residents import programs, registry
from dsm_native.residents.keeper_records import revive_keepers
from dsm_native.residents.ledger import find_ledger, open_ledger, program_of
from dsm_native.residents.storage import discard, use_headroom

OWN_DELAY_S = 5.0  # in the script that has submitted the tasks
OTHER_DELAY_S = 60.0
POLL_S = 0.1
_STEP = "resume the detached tasks of an earlier run"

_opener: HandleSlot[tuple[int, bool]] = HandleSlot()  # its pid, and the result of `is_own_command`


def hold_program(handle: Handle, digest: str) -> None:
    """Keep a program's tasks from starting."""
    programs.retain_program(handle, digest)
    use_headroom(handle, cached_region(handle, HELD_PROGRAMS).put, digest, True)


def hold_stopped_tasks(handle: Handle) -> None:
    """In an opener that finds no node, hold back the tasks whose processes have all exited."""
    if (ledger := find_ledger(handle)) is not None:
        for digest in set(map(program_of, ledger.unfinished())):
            keeper, _ = registry.read(handle, registry.KEEPER + digest)
            has_keeper = keeper is not None and process_alive(*keeper.process)
            if not has_keeper and not programs.is_submitter_alive(handle, digest):
                hold_program(handle, digest)


def resume_held_tasks(handle: Handle) -> None:
    """Start any held tasks with this process's current environment. Never raises."""
    if has_held_tasks(handle) and not lacks_interpreter():
        run_step(handle, _STEP, _release, handle, True)


def _release(handle: Handle, adopts: bool) -> None:
    marks = cached_region(handle, HELD_PROGRAMS)
    for digest in list(marks):
        if adopts:
            use_headroom(handle, programs.adopt_program, handle, digest)
        discard(marks, digest)
    revive_keepers(open_ledger(handle))
    if adopts and may_start(handle):
        request_nodes(handle)  # they replace a keeper that is killed


def schedule_resumption(handle: Handle) -> None:
    """In an opener, resume the held tasks after a delay, unless a process does so earlier."""
    on_rejoin = handle.kept[ON_REJOIN]

    def continue_in_child(handle: Handle) -> None:  # the parent of a daemon exits
        on_rejoin(handle)
        _start_timer(handle)

    if not lacks_interpreter():
        is_own = False
        with contextlib.suppress(DSMError):  # now, because `__main__` has no file at the exit
            marks = cached_region(handle, HELD_PROGRAMS)
            is_own = any(programs.is_own_command(handle, one) for one in marks)
        _opener.set(handle, (os.getpid(), is_own))
        handle.kept[ON_REJOIN] = continue_in_child
        _start_timer(handle)


def _start_timer(handle: Handle) -> None:
    with contextlib.suppress(RuntimeError):  # without a thread, only a use of tasks resumes them
        if has_held_tasks(handle):
            Thread(_resume_later, (handle,), name="dsm held tasks", ends=True, writes=False).start()


def _resume_later(handle: Handle) -> None:
    opened_at, delay_s = time.monotonic(), OTHER_DELAY_S
    with contextlib.suppress(DSMError):
        if any(programs.is_own_script(handle, one) for one in cached_region(handle, HELD_PROGRAMS)):
            delay_s = OWN_DELAY_S
    while has_held_tasks(handle):
        if time.monotonic() >= opened_at + delay_s:
            resume_held_tasks(handle)
        time.sleep_thread(POLL_S)


def resume_before_leaving(handle: Handle) -> None:
    """In an opener that leaves before its delay has passed, strand no task. Never raises."""
    pid, is_own = _opener.peek(handle) or (0, False)
    if pid == os.getpid():
        run_step(handle, _STEP, _release_if_stranded, handle, is_own)


def _release_if_stranded(handle: Handle, is_own: bool) -> None:
    # Without `data_dir`, the tasks would end with the cluster. They still have their own launch.
    if not saves_everything(handle) or (is_own and not has_other_clients(handle)):
        _release(handle, adopts=is_own)
