"""Saves this process's clusters and write-back caches before SIGTERM ends it.

When a container's main process exits, the kernel kills the guard too, so no other process can save.
The handler here stands in for SIG_DFL, and the `signal` module reports it as SIG_DFL. A handler of
the program stays in place. If the program restores SIG_DFL and raises the signal again, as uvicorn
does, this one takes over. A forked child has the real default action until it registers.

A separate thread saves, because the interrupted code may hold a lock that the checkpoint needs. The
Python handler only suspends the main thread. If any code of the program could run meanwhile, a new
process saves again while all threads are paused.

If a long native call keeps the GIL from that thread, a native watchdog has a new process save the
clusters, and then ends this one (_native/cluster/sigterm.pxi).
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

from dsm_native._base.lifetime.suspension import delay_suspension
from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import Thread, guarded, unpatched
from dsm_native._native import steady_time as time
from dsm_native._native.cluster import members
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.schedule import save_if_finished
from dsm_native._store.checkpoints.scope import has_data_dir
from dsm_native._store.checkpoints.timer import FINAL_TIMEOUT_S
from dsm_native._store.checkpoints.visits import (
    count_finished_visits,
    finish_writing,
    has_writing_threads,
    mark_saved,
)
from dsm_native._tasks.nodes.launch import environment, lacks_interpreter
from dsm_native._tasks.nodes.lifetimes import build_action_command, encode_variables
from dsm_native.exceptions import ClosedError, DSMError

SUSPEND_S = 2.0  # after which the interrupted code continues, so that it can release its locks
CATCH_UP_S = 5
HANDLER_S = 0.05  # for the main thread to reach the Python handler
HEARTBEAT_S = 0.01

_module: Any = sys.modules["_signal"]  # `signal` looks its functions up there at each call
_set_handler, _get_handler = _module.signal, _module.getsignal


class _State:
    def __init__(self) -> None:
        self.savers: dict[Handle, Callable[[bool], bool]] = {}
        self.listener: dict[str, Thread] = {}  # `setdefault` elects one thread without a lock
        self.was_restored = False  # whether the program has replaced its own handler with SIG_DFL
        self.suspension: object = None  # identifies the running call of the Python handler
        self.is_ending = False  # whether that call must not return any more
        self.survived = 0  # the signals after which this process has continued as PID 1


_state = PerProcess(_State)


def register(handle: Handle, save: Callable[[bool], bool]) -> None:
    """Call `save(is_exiting)` at SIGTERM. It returns whether it has taken a checkpoint."""
    _state.get().savers[handle] = save
    _arm_watchdog()
    if _module.signal is _set_handler:
        _module.signal, _module.getsignal = _set_visible_handler, _get_visible_handler
    if members.is_sigterm_default() and _start_listener():
        with contextlib.suppress(ValueError):  # this is not the main thread
            _set_handler(signal.SIGTERM, _suspend_main_thread)
        members.install_sigterm()


def unregister(handle: Handle) -> None:
    """Forget a cluster, and restore the default action after the last one."""
    state = _state.get()
    state.savers.pop(handle, None)
    _arm_watchdog()
    if not state.savers and (listener := state.listener.pop("thread", None)):
        members.release_sigterm()
        listener.join(SUSPEND_S)


def _must_exit() -> bool:
    """PID 1 ignores the signal by default. With `data_dir`, it would lose its later writes."""
    state = _state.get()
    with contextlib.suppress(DSMError):
        return os.getpid() != 1 or (
            not state.was_restored and any(map(has_data_dir, [*state.savers]))
        )
    return False


def _arm_watchdog() -> None:
    """Prepare its command now, because no Python code may run after the signal."""
    names = [handle.name for handle in [*_state.get().savers]]
    if not names or not _must_exit():
        members.set_sigterm_command(None, [])
        return
    words = [] if lacks_interpreter() else [*build_action_command(names[0]), "save-all", *names[1:]]
    variables = encode_variables(environment(names[0], 1))
    members.set_sigterm_command([os.fsencode(word) for word in words], variables)


def _send_heartbeats() -> None:
    sleep = time.sleep_thread
    while True:
        members.send_sigterm_heartbeat()
        sleep(HEARTBEAT_S)


def _start_listener() -> bool:
    listener = _state.get().listener
    thread = Thread(_listen, name="dsm-sigterm", ends=True, writes=False)
    if listener.setdefault("thread", thread) is thread:
        members.prepare_sigterm()
        try:
            thread.start()
        except RuntimeError:  # no thread is available, so only the guard can save
            listener.clear()
        else:
            members.await_sigterm_listener()
    return bool(listener)


def _get_visible_handler(number: int) -> Any:
    handler = _get_handler(number)
    return _module.SIG_DFL if handler is _suspend_main_thread else handler


def _set_visible_handler(number: int, handler: Any) -> Any:
    is_reset = number == signal.SIGTERM and handler is _module.SIG_DFL
    if is_reset and _state.get().savers and _start_listener():
        previous = _set_handler(number, _suspend_main_thread)
        members.install_sigterm()
        _state.get().was_restored = callable(previous) and previous is not _suspend_main_thread
        _arm_watchdog()
    else:
        previous = _set_handler(number, handler)
    return _module.SIG_DFL if previous is _suspend_main_thread else previous


def _pause_until(is_done: Callable[[], object], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not is_done() and time.monotonic() < deadline:
        time.sleep_thread(0.002)


def _suspend_main_thread(*_: object) -> None:
    state = _state.get()
    if state.suspension or not state.listener:
        return
    if delay_suspension(_suspend_main_thread):
        members.report_sigterm()
        return
    survived, state.suspension = state.survived, object()
    try:
        members.report_sigterm()  # the signal may have come just before `install_sigterm`
        limit_s = FINAL_TIMEOUT_S if state.was_restored else SUSPEND_S
        _pause_until(lambda: state.survived != survived, limit_s)
    finally:
        state.suspension = None
    _pause_until(lambda: not state.is_ending, FINAL_TIMEOUT_S)


def _listen() -> None:
    state = _state.get()
    while members.await_sigterm():
        children: list[int] = []
        if exits := _must_exit():
            try:
                Thread(_send_heartbeats, name="dsm-sigterm-heartbeat", writes=False).start()
            except RuntimeError:  # no thread is available
                members.dismiss_sigterm_watchdog()
        else:
            members.dismiss_sigterm_watchdog()
        guarded(_save_all, exits, children, what="the checkpoint at SIGTERM")
        if exits:
            members.exit_after(children)
        state.survived += 1


def _save_all(exits: bool, children: list[int]) -> None:
    """Save every cluster, and append the pids of the processes that save later writes."""
    state = _state.get()
    _pause_until(lambda: state.suspension, HANDLER_S)
    suspension = state.suspension
    has_threads = sum(not isinstance(one, Thread) for one in threading.enumerate()) > 1
    may_write = has_writing_threads(paused=threading.main_thread())
    saved: dict[Handle, int] = {}
    for handle, save in state.savers.copy().items():
        with contextlib.suppress(ClosedError):
            visits = count_finished_visits(handle)
            if save(exits):
                saved[handle] = visits
    if not exits:
        return
    state.is_ending = True  # before the check, so that a suspended main thread stays suspended
    has_continued = not suspension or state.suspension is not suspension
    if not may_write and not has_continued:
        for handle, visits in saved.items():
            _mark_as_saved(handle, visits)
    elif not lacks_interpreter():
        for handle in saved:
            with contextlib.suppress(ClosedError):
                finish_writing(handle)  # all threads are paused before the new process attaches
        children.extend(_start_saver(handle.name) for handle in saved)
    elif saved and (has_threads or has_continued):
        warn(
            "writes that this bundled program made after SIGTERM may be lost; handle the "
            "signal, stop its threads and close the cluster"
        )


def _mark_as_saved(handle: Handle, visits: int) -> None:
    """Record a save during which the program was suspended. `visits` is the count before it."""
    with contextlib.suppress(DSMError, OSError):  # the guard then saves it again
        finish_writing(handle)
        if visits:
            mark_saved(handle, visits)
        else:  # the other processes may have got the signal too
            save_if_finished(handle)


def _start_saver(name: str) -> int:
    command = [*build_action_command(name), "save-within", str(CATCH_UP_S)]
    pid: int = unpatched("os", "posix_spawn")(
        command[0], command, environment(name, 1),
        file_actions=[(os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)],
        setsigmask=[signal.SIGTERM], setsigdef=[signal.SIGALRM],
    )  # fmt: skip
    return pid
