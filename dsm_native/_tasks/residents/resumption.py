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
from dsm_native._base.log import warn
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import ON_REJOIN, Handle
from dsm_native._native.waiting import process_alive
from dsm_native._store.checkpoints.schedule import has_other_clients, is_restored
from dsm_native._store.checkpoints.scope import HELD_PROGRAMS, has_held_tasks
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.launch import lacks_interpreter
from dsm_native._tasks.nodes.lifetimes import request_nodes
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native._tasks.residents import programs, registry
from dsm_native._tasks.residents.keeper_records import revive_keepers
from dsm_native._tasks.residents.ledger import find_ledger, open_ledger, program_of
from dsm_native._tasks.residents.storage import discard, use_headroom
from dsm_native._tasks.residents.uptime import Uptime, forget_uptimes
from dsm_native.exceptions import DSMError

OWN_DELAY_S = 5.0  # in the script that has submitted the tasks
OTHER_DELAY_S = 60.0
POLL_S = 0.1
_STEP = "resume the detached tasks of an earlier run"

_opener: HandleSlot[tuple[int, bool]] = HandleSlot()  # its pid, and the result of `is_own_command`
_delay: HandleSlot[_Delay] = HandleSlot()


def hold_program(handle: Handle, digest: str) -> None:
    """Keep a program's tasks from starting."""
    programs.retain_program(handle, digest)
    ledger = open_ledger(handle)
    for task_id in list(ledger.unfinished(digest)):
        ledger.mark_restart(task_id)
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
    forget_uptimes(handle)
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


class _Delay:
    """The wait of one process, which includes that of the workers that it has replaced."""

    def __init__(self, handle: Handle) -> None:
        self.pid, self._opened_at, self._delay_s = os.getpid(), time.monotonic(), OTHER_DELAY_S
        with contextlib.suppress(DSMError):
            marks = cached_region(handle, HELD_PROGRAMS)
            if any(programs.is_own_script(handle, one) for one in marks):
                self._delay_s = OWN_DELAY_S
        self._uptime = Uptime(handle)

    def has_passed(self, is_leaving: bool = False) -> bool:
        """A new process may not have set its variables yet, so an older one gets the first turn."""
        age_s, uptime_s = time.monotonic() - self._opened_at, self._uptime.extend()
        is_settled = is_leaving or age_s >= OWN_DELAY_S
        if not is_settled and uptime_s >= 2 * self._delay_s + OWN_DELAY_S:
            warn(
                "the detached tasks of an earlier run are still waiting, because each process "
                "ends within %g seconds without closing the cluster; submit a task to resume them",
                OWN_DELAY_S, once=_STEP,
            )  # fmt: skip
        return age_s >= self._delay_s or (is_settled and uptime_s >= self._delay_s)


def _start_timer(handle: Handle) -> None:
    with contextlib.suppress(RuntimeError):  # without a thread, only a use of tasks resumes them
        if has_held_tasks(handle):
            Thread(_resume_later, (handle,), name="dsm held tasks", ends=True, writes=False).start()


def _resume_later(handle: Handle) -> None:
    _delay.set(handle, delay := _Delay(handle))
    while has_held_tasks(handle):
        if delay.has_passed():
            resume_held_tasks(handle)
        time.sleep_thread(POLL_S)


def resume_before_leaving(handle: Handle) -> None:
    """In an opener that leaves while tasks are held, strand none of them. Never raises."""
    pid, is_own = _opener.peek(handle) or (0, False)
    delay = _delay.peek(handle)
    if delay and delay.pid == os.getpid() and delay.has_passed(is_leaving=True):
        resume_held_tasks(handle)
    elif pid == os.getpid():
        run_step(handle, _STEP, _release_if_stranded, handle, is_own)


def _release_if_stranded(handle: Handle, is_own: bool) -> None:
    # Without a restore, the tasks would end with the cluster. They still have their own launch.
    if not is_restored(handle) or (is_own and not has_other_clients(handle)):
        _release(handle, adopts=is_own)
