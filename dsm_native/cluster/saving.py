"""One client's share in saving a cluster: periodically, at SIGTERM and when it exits or leaves."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

from dsm_native import attached
from dsm_native._base import ending
from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import NODES_MAX, OWN_REGIONS, SAVED_REGIONS
from dsm_native._lifetime import header, rules
from dsm_native._native import upstream
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import set_linger
from dsm_native.checkpoints import schedule
from dsm_native.checkpoints.final import SaveLock, retry_if_interrupted
from dsm_native.checkpoints.scope import saves_everything
from dsm_native.checkpoints.visits import (
    attach_reader,
    count_finished_visits,
    finish_writing,
    has_writing_threads,
    mark_saved,
    promise_save,
)
from dsm_native.cluster.residents import Residents, has_residents
from dsm_native.exceptions import ClosedError, CorruptError, DSMError
from dsm_native.nodes.lifetimes import ensure_guard

if TYPE_CHECKING:
    from dsm_native.checkpoints.timer import CheckpointTimer

_OMITTED_KINDS = ("counter", "atomic", "queue")
_NAMES_MAX = 8

# The descriptors that keep other containers out. A PerHandle would close before the last save.
_directory_locks: PerProcess[dict[Handle, int | None]] = PerProcess(dict)
_protected: dict[Handle, Saving] = {}  # those that `os._exit` saves; a forked child inherits them
_exiting_threads = PerProcess(set[int])  # a signal handler can call `os._exit` again


@cache
def _watch_immediate_exit() -> None:
    upstream.call_before_immediate_exit(_save_all_at_immediate_exit)


def _save_all_at_immediate_exit() -> None:
    """Save before `os._exit`. In a container, the guard may be killed a moment later."""
    if attached.own() is None and threading.get_ident() not in _exiting_threads.get():
        _exiting_threads.get().add(threading.get_ident())
        for handle, cluster in _protected.copy().items():
            if not handle.closed and not handle.forked:
                retry_if_interrupted(cluster._save_at_immediate_exit, handle)


class Saving(Residents):
    """The part of `Cluster` that applies _lifetime/rules.py in a client or an owner."""

    _timer: CheckpointTimer | None
    _save_lock: PerProcess[SaveLock]
    _detached: bool
    _is_visitor: bool
    _saves_without_owner = False  # whether a process that is not the owner takes checkpoints
    _reports_omissions = False  # whether the warning of `restore=True` is still to come
    _saver_pids: frozenset[int] = frozenset()  # this process and its ancestors, if their exits save
    _is_saved = False  # whether the final checkpoint has succeeded
    _has_late_writers = False  # whether other threads could write during that checkpoint
    _has_asked_workers = False  # whether they wait for this process to stop the cluster
    _visits = 0  # their count before the final checkpoint, or 0 if there was another client

    def _start_timer(self, interval: float, path: str, claim: Callable[[], bool]) -> None:
        """Take periodic checkpoints. `claim` elects one process for the schedule's directory."""
        from dsm_native.checkpoints import timer

        def save(final: bool) -> None:
            if self._is_private(path):
                timer.save(self._handle, path, final=final)
            else:
                self._save_scheduled(path, final)

        def is_active() -> bool:
            self._report_omissions()
            return self._is_private(path) or claim()

        self._timer = timer.CheckpointTimer(cast("Any", self), interval, path, save, is_active)

    def _save_scheduled(self, path: str | None = None, final: bool = True) -> None:
        """Save, and finish any repair that prevents it. The cluster may have no node to do so."""
        handle = self._handle
        try:
            schedule.save_if_scheduled(handle, path, final=final)
        except CorruptError:
            if cast("Any", self).recovery == "none":
                raise
            from dsm_native._native.cluster.check import lost_stripes

            # A node may be at any step of the same repair, so no flag shows whether one is needed.
            cast("Any", self)._check_objects(repair=True)
            schedule.save_if_scheduled(handle, path, final=final)
            if lost_stripes(handle):
                warn(
                    "cluster %r was saved without corrupt objects that have no intact replica; "
                    "Cluster.lost lists them, and Cluster.recover_from refills them from a backup",
                    handle.name,
                )

    def _is_private(self, path: str) -> bool:
        """Return whether the cluster's schedule has another directory than this process's timer."""
        stored = schedule.read_schedule(self._handle)
        return stored is not None and not schedule.is_same_directory(stored[1], path)

    def _protect(self, has_settings: bool) -> None:
        """Arrange that a cluster with a schedule is saved at SIGTERM and at `os._exit`."""
        handle = self._handle
        if not has_settings and not self._shares_saving():
            return
        ensure_guard(handle)
        stored = schedule.read_schedule(handle)
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            if stored and handle not in _directory_locks.get() and saves_everything(handle):
                from dsm_native.checkpoints.occupancy import try_occupy

                _directory_locks.get()[handle] = try_occupy(handle, stored[1])
        processes = upstream.find_imported("multiprocessing")
        is_worker = processes is not None and processes.parent_process() is not None
        if attached.own() is None and (has_settings or not is_worker):  # a pool ends its workers
            from dsm_native.cluster import (
                immediate_exit,  # noqa: F401 - or each forked child would import it
                sigterm,
            )

            self._saver_pids |= {os.getpid()}
            promise_save(handle, True)
            sigterm.register(handle, self._save_abruptly)
            _protected[handle] = self
            _watch_immediate_exit()

    def _shares_saving(self) -> bool:
        """An owner saves for its clients, unless one of them has passed `restore=True`."""
        handle = self._handle
        if (
            self._is_visitor
            or cast("Any", self) is attached.own()
            or not schedule.has_schedule(handle)
        ):
            return False
        stored = schedule.read_schedule(handle)
        restores = stored is not None and schedule.restores_from(handle, stored[1])
        return restores or not header.has_owner(handle.descriptor)

    def _save_at_immediate_exit(self, handle: Handle) -> None:
        """Save, unless another client will do so. See immediate_exit.py."""
        from dsm_native.checkpoints.directory import is_caller_writing
        from dsm_native.cluster.immediate_exit import save_unless_blocked, will_client_save

        promise_save(handle, False)  # first, so that two exits cannot rely on each other
        if is_caller_writing() or self._save_lock.get().is_holder_suspended:
            return
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            if is_finished := not has_writing_threads():
                finish_writing(handle)
            timer = self._timer
            private = [timer.path] if timer and self._is_private(timer.path) else []
            has_own_directory = private and self._saver_pids == {os.getpid()}
            if has_own_directory or not will_client_save(handle, self._saver_pids):
                save = partial(self._save_and_mark, handle, is_finished)
                save_unless_blocked(handle, schedule.list_directories(handle) + private, save)

    def _save_and_mark(self, handle: Handle, is_finished: bool) -> None:
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            finished_visits = count_finished_visits(handle) if is_finished else 0
            if self._save_abruptly(is_exiting=True):
                mark_saved(handle, finished_visits)

    def _save_abruptly(self, is_exiting: bool) -> bool:
        """Save without closing the cluster. Return whether that has succeeded."""
        promise_save(self._handle, False)  # SIGKILL may follow
        self._report_omissions()
        if is_exiting and (timer := self._timer) is not None:
            timer.stop()
            if self._is_private(timer.path):
                timer.close()
        return self._save_or_log()

    def _save_or_log(self) -> bool:
        try:
            self._save_scheduled()
        except ClosedError:
            return False
        except (DSMError, OSError) as error:
            self._log_failure(error)
            return False
        return True

    def _log_failure(self, error: BaseException) -> None:
        handle = self._handle
        if not handle.closed:
            is_lost = handle.owner and not self._detached
            warn(
                "the final checkpoint of cluster %r failed: %s; %s",
                handle.name, str(error) or type(error).__name__,
                "its unsaved writes end with its owner" if is_lost
                else rules.describe_rescue(handle.name),
            )  # fmt: skip

    def _drain_caches(self, stops: bool) -> None:
        """If the cluster may end now, wait for the write-back values of other processes."""
        handle = self._handle
        if handle.closed or self._is_visitor or cast("Any", self) is attached.own():
            return
        with contextlib.suppress(DSMError, ImportError):  # a corrupt cluster must still close
            if not stops and header.has_owner(handle.descriptor):
                return
            if any(one.startswith(SAVED_REGIONS + "marks:") for one in handle.region_names()):
                from dsm_native.cache import draining

                is_last = stops or not schedule.has_other_clients(handle)
                # Clients that leave at the same time cannot know which one is the last.
                has_work = self._scheduler is not None or has_residents(handle)
                if (is_last or has_work) and schedule.has_other_processes(handle):
                    draining.await_saves(handle, self._closed_caches)
                if stops or not schedule.has_other_clients(handle):
                    draining.warn_if_unsaved(handle, self._closed_caches)

    def _save_last(self, is_owner: bool) -> None:
        """Take the final checkpoint, which also has the values that a cache failed to flush."""
        with self._save_lock.get(), contextlib.suppress(ClosedError):
            handle = self._handle
            timer = self._timer if is_owner or self._saves_without_owner else None
            finished_visits = 0
            if schedule.has_schedule(handle):
                promise_save(handle, False)
                self._has_late_writers = has_writing_threads()
                if not self._has_late_writers:
                    finish_writing(handle)
                    finished_visits = count_finished_visits(handle)
                visits = self._count_visits()
                self._visits = 0 if schedule.has_other_clients(handle) else visits
                self._report_omissions()
            try:
                if timer is not None:
                    self._close_timer(timer, is_owner)
                if (timer is None or self._is_private(timer.path)) and self._shares_saving():
                    self._is_saved = self._save_or_log()
            except KeyboardInterrupt as error:
                self._log_failure(error)
                raise
            if self._is_saved:
                mark_saved(handle, finished_visits)
            self._timer = None

    def _close_timer(self, timer: CheckpointTimer, is_owner: bool) -> None:
        if self._is_private(timer.path):
            timer.close()
            return
        try:
            timer.close()
            self._is_saved = timer.latest_error is None
        finally:  # the timer's warning may be an error
            if (error := timer.latest_error) is not None:
                # A program whose directory never worked must not leave a cluster behind each time.
                is_curable = isinstance(error, OSError) and os.path.isdir(timer.path)
                if is_owner and not self._detached and is_curable:
                    set_linger(self._handle, 0)
                    self._handle.detach()
                    self._detached = True
                self._log_failure(error)

    def _release_workers(self, stops: bool) -> None:
        """If the cluster ends now, let its workers release their objects, and save their writes."""
        handle = self._handle
        if handle.forked or not ending.has_holders(handle):
            return
        with contextlib.suppress(ClosedError, CorruptError):
            has_schedule = schedule.has_schedule(handle)
            if stops or ((self._is_saved or not has_schedule) and handle.begin_leaving()):
                self._has_asked_workers = True
                ending.release_workers(handle)
                if self._is_saved:
                    with self._save_lock.get():
                        self._is_saved = self._save_or_log()
                elif not stops:
                    schedule.end_cluster(handle, has_writers=False)

    def _end_if_last(self, has_tasks: bool) -> None:
        """Just before closing, remove a saved cluster that has no other client and no `linger`."""
        handle = self._handle
        with contextlib.suppress(ClosedError, CorruptError):
            if rules.may_remove(rules.LAST_LEAVE, self._is_saved) and handle.begin_leaving():
                was_alone = self._visits == self._count_visits()
                has_work = has_tasks or has_residents(handle)
                has_writers = has_work and schedule.has_other_processes(handle)
                if rules.may_remove(rules.LAST_LEAVE, was_alone or self._save_or_log()):
                    schedule.end_cluster(handle, has_writers)

    def _close_handle(self, handle: Handle) -> None:
        """Close the handle, which stops all writes, and save those since the final checkpoint."""
        is_due = self._is_saved and self._has_late_writers and not handle.closed
        if self._has_asked_workers:
            ending.withdraw(handle)
        handle.close()
        if is_due:
            # After a failure, the cluster stays unsaved, so the guard tries again.
            with (
                contextlib.suppress(DSMError, OSError),
                contextlib.closing(attach_reader(handle.name)) as reader,
            ):
                schedule.save_if_finished(reader)

    def _count_visits(self) -> int:
        """Return a number that grows whenever a process other than a node attaches."""
        return header.count_visits(self._handle.descriptor, first_slot=1 + NODES_MAX)

    def _end_protection(self) -> None:
        if (descriptor := _directory_locks.get().pop(self._handle, None)) is not None:
            os.close(descriptor)
        if _protected.pop(self._handle, None) is not None:
            from dsm_native.cluster import sigterm

            sigterm.unregister(self._handle)

    def _report_omissions(self) -> None:
        """Warn once if the cluster holds data that `restore=True` does not save."""
        if not self._reports_omissions:
            return
        from dsm_native._native.cluster.census import list_records

        handle = self._handle
        with contextlib.suppress(DSMError):
            if saves_everything(handle):
                return
            has_tasks = any(
                one.startswith(OWN_REGIONS + "detached") for one in handle.region_names()
            )
            found = ["detached tasks"] * has_tasks + [
                f"{kind} {name!r}"
                for _, kind, name, _ in list_records(handle)
                if kind in _OMITTED_KINDS
            ]
            if found:
                self._reports_omissions = False
                warn(
                    "restore=True does not save counters, atomic arrays, queues or detached tasks, "
                    "so cluster %r will lose these when it ends: %s%s; pass data_dir= to save them",
                    handle.name, ", ".join(found[:_NAMES_MAX]),
                    " and more" * (len(found) > _NAMES_MAX), once=("omitted", handle.name),
                )  # fmt: skip
