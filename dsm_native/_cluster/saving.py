"""One client's share in saving a cluster: periodically, at SIGTERM and when it exits or leaves.

A last save that fails is an error. `close` finishes and then raises it. An exit logs it, and has
the status 1 instead of 0.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, cast

from dsm_native._base.lifetime import ending
from dsm_native._base.lifetime.refused_starts import close_client
from dsm_native._base.log import log_error, warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import Thread
from dsm_native._base.validation import NODES_MAX
from dsm_native._cluster.expiry import describe_hold, has_write_back_cache
from dsm_native._cluster.residents import Residents, has_residents
from dsm_native._native import upstream
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import fail_exit, set_linger
from dsm_native._native.lifetime import header, limits, rules
from dsm_native._store import attached
from dsm_native._store.checkpoints import schedule
from dsm_native._store.checkpoints.final import SaveLock, retry_if_interrupted
from dsm_native._store.checkpoints.scope import has_data_dir
from dsm_native._store.checkpoints.visits import (
    attach_reader,
    count_finished_visits,
    finish_writing,
    has_writing_threads,
    mark_saved,
    promise_save,
)
from dsm_native._tasks.nodes.lifetimes import ensure_guard
from dsm_native.exceptions import ClosedError, CorruptError, DSMError

if TYPE_CHECKING:
    from dsm_native._store.cache.contents import Entries
    from dsm_native._store.checkpoints.timer import CheckpointTimer

# The descriptors that keep other containers out. A PerHandle would close before the last save.
_directory_locks: PerProcess[dict[Handle, int | None]] = PerProcess(dict)
_protected: dict[Handle, Saving] = {}  # those that `os._exit` saves; a forked child inherits them
_exiting_threads = PerProcess(set[int])  # a signal handler can call `os._exit` again
_exit_errors = PerProcess(list[DSMError])


@lru_cache
def _watch_immediate_exit() -> None:
    upstream.call_before_immediate_exit(_save_all_at_immediate_exit)


def _save_all_at_immediate_exit() -> bool:
    """Save before `os._exit`, and return whether the exit has failed to save anything.

    In a container, the guard may be killed a moment later.
    """
    if attached.own() is None and threading.get_ident() not in _exiting_threads.get():
        _exiting_threads.get().add(threading.get_ident())
        for handle, cluster in _protected.copy().items():
            if not handle.closed and not handle.forked:
                cluster._flush_abruptly()
                retry_if_interrupted(cluster._save_at_immediate_exit, handle)
                cluster._report_save_errors()
    return bool(_exit_errors.get())


def _fail_exit(error: DSMError) -> None:
    log_error("%s", error)
    if attached.own() is None:  # a worker's status says whether to replace it
        _exit_errors.get().append(error)
        fail_exit()
        _watch_immediate_exit()  # a child of `multiprocessing` leaves through it


class Saving(Residents):
    """The part of `Cluster` that applies _native/lifetime/rules.py in a client or an owner."""

    _timer: CheckpointTimer | None
    _save_lock: PerProcess[SaveLock]
    _detached: bool
    _is_visitor: bool
    _saves_without_owner = False  # whether a process that is not the owner takes checkpoints
    _postpones_sigterm = False  # whether this is an actor's cluster; the actor flushes its caches
    _saver_pids: frozenset[int] = frozenset()  # this process and its ancestors, if their exits save
    _is_saved = False  # whether the final checkpoint has succeeded
    _has_late_writers = False  # whether other threads could write during that checkpoint
    _has_asked_workers = False  # whether they wait for this process to stop the cluster
    _visits = 0  # their count before the final checkpoint, or 0 if there was another client

    def _start_timer(self, interval: float, path: str, claim: Callable[[], bool]) -> None:
        """Take periodic checkpoints. `claim` elects one process for the schedule's directory."""
        from dsm_native._store.checkpoints import timer

        save = partial(self._save_scheduled, path)
        self._timer = timer.CheckpointTimer(cast("Any", self), interval, path, save, claim)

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

    def _protect(self, has_settings: bool) -> None:
        """Arrange that a cluster with a schedule is saved at SIGTERM and at `os._exit`."""
        handle = self._handle
        if not has_settings and not self._shares_saving():
            return
        ensure_guard(handle)
        stored = schedule.read_schedule(handle)
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            if stored and handle not in _directory_locks.get() and has_data_dir(handle):
                from dsm_native._store.checkpoints.occupancy import try_occupy

                _directory_locks.get()[handle] = try_occupy(handle, stored[1])
        processes = upstream.find_imported("multiprocessing")
        is_worker = processes is not None and processes.parent_process() is not None
        if attached.own() is None and (has_settings or not is_worker):  # a pool ends its workers
            import dsm_native._cluster.immediate_exit  # noqa: F401 - or each forked child would

            self._saver_pids |= {os.getpid()}
            promise_save(handle, True)
            self._protect_writes()

    def _protect_writes(self) -> None:
        """Save at SIGTERM and at `os._exit`. Call it only if the cluster has a place to save to."""
        own: Any = attached.own()
        if own is None or not own._postpones_sigterm:
            from dsm_native._cluster import sigterm

            sigterm.register(self._handle, self._save_at_sigterm)
            _protected[self._handle] = self
        if own is None:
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
        if not self._saver_pids or (stored := schedule.read_schedule(handle)) is None:
            return
        from dsm_native._cluster.immediate_exit import save_unless_blocked, will_client_save
        from dsm_native._store.checkpoints.directory import is_caller_writing

        promise_save(handle, False)  # first, so that two exits cannot rely on each other
        if is_caller_writing() or self._save_lock.get().is_holder_suspended:
            return
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            if is_finished := not has_writing_threads():
                finish_writing(handle)
            save = partial(self._save_and_mark, handle, is_finished)
            if will_client_save(handle, self._saver_pids):
                return
            if not save_unless_blocked(handle, stored[1], save):
                cause = DSMError("an array or the directory is locked at os._exit")
                advice = "release the lock first, or open the cluster in the parent process too"
                self._save_errors += (schedule.describe_failure(handle.name, cause, advice),)

    def _save_and_mark(self, handle: Handle, is_finished: bool) -> None:
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            finished_visits = count_finished_visits(handle) if is_finished else 0
            if self._save_abruptly(is_exiting=True):
                mark_saved(handle, finished_visits)

    def _save_at_sigterm(self, is_exiting: bool) -> bool:
        """Flush the caches, and return whether a checkpoint has been taken too."""
        self._flush_abruptly()
        is_saved = os.getpid() in self._saver_pids and self._save_abruptly(is_exiting)
        for error in self._take_save_errors():  # the signal decides the status
            log_error("%s", error)
        return is_saved

    def _flush_abruptly(self) -> None:
        """Flush the write-back caches in a thread, because the caller may hold their locks."""
        caches: list[Any] = [cache for cache in [*self._caches.values()] if cache._writes_back]
        if not caches:
            return
        from dsm_native._store.cache import draining

        unfinished = {cache.name for cache in caches}

        def flush() -> None:
            for cache in caches:
                with contextlib.suppress(DSMError):
                    cache._save_last()
                    unfinished.discard(cache.name)

        try:
            (thread := Thread(flush, name="dsm-exit", writes=False)).start()
        except RuntimeError:  # no thread is available, or the interpreter is exiting
            flush()
        else:
            thread.join(limits.CACHES_S * len(caches) + limits.BUSY_S)
        with contextlib.suppress(DSMError):  # the cluster has stopped meanwhile
            is_last = not schedule.has_other_clients(self._handle)
            own = {cache.name for cache in caches} if is_last else unfinished
            self._check_caches(draining.list_dirty(self._handle), own, stays=True)

    def _save_abruptly(self, is_exiting: bool) -> bool:
        """Save without closing the cluster. Return whether that has succeeded."""
        promise_save(self._handle, False)  # SIGKILL may follow
        if is_exiting and (timer := self._timer) is not None:
            timer.stop()
        return self._try_saving()

    def _try_saving(self) -> bool:
        try:
            self._save_scheduled()
        except ClosedError:
            return False
        except (DSMError, OSError) as error:
            self._save_errors += self._describe_failure(error)
            return False
        return True

    def _describe_failure(self, cause: BaseException) -> tuple[DSMError, ...]:
        """Return the error for a failed final checkpoint, unless another process has stopped it."""
        handle = self._handle
        if handle.closed:
            return ()
        is_lost = handle.owner and not self._detached
        rescue = rules.describe_rescue(handle.name)
        consequence = "its unsaved writes end with its owner" if is_lost else rescue
        error = schedule.describe_failure(handle.name, cause, consequence)
        error.__cause__ = cause
        return (error,)

    def _take_save_errors(self) -> tuple[DSMError, ...]:
        errors, self._save_errors = self._save_errors, ()
        return errors

    def _raise_save_errors(self) -> None:
        """After `close`, raise if a last save has failed."""
        if errors := self._take_save_errors():
            for other in errors[1:]:
                errors[0].add_note(str(other))
            raise errors[0]

    def _report_save_errors(self) -> None:
        """During an exit, where no caller could catch them, log the failures and set the status."""
        for error in self._take_save_errors():
            _fail_exit(error)

    def _outlive_owner(self) -> None:
        """In the owner, leave the cluster with its unsaved data to the guard."""
        set_linger(self._handle, 0)
        self._handle.detach()
        self._detached = True

    def _drain_caches(self, stops: bool) -> None:
        """Check the flushes of this process, and wait for the others if the cluster may end now."""
        handle = self._handle
        if handle.closed or self._is_visitor or cast("Any", self) is attached.own():
            return
        with contextlib.suppress(DSMError, ImportError):  # a corrupt cluster must still close
            if not has_write_back_cache(handle):
                return
            from dsm_native._store.cache import draining

            may_end = stops or not header.has_owner(handle.descriptor)
            is_last = stops or not schedule.has_other_clients(handle)
            # Clients that leave at the same time cannot know which one is the last.
            has_work = self._scheduler is not None or has_residents(handle)
            if may_end and (is_last or has_work) and schedule.has_other_processes(handle):
                draining.await_saves(handle, self._closed_caches)
            dirty, due = draining.list_dirty(handle), set()
            if stops or not schedule.has_other_clients(handle):
                # A process that has used neither a cache nor tasks has written none of its values.
                due = {one.name for one in dirty} if stops or has_work else {*self._closed_caches}
            stays = not (stops and handle.name.startswith("anon."))  # no program could find it
            if self._check_caches(dirty, due, stays) and stops and stays:
                self._outlive_owner()

    def _check_caches(self, dirty: list[Entries], due: set[str], stays: bool) -> bool:
        """Record an error for each cache that is `due` or was refused. Return whether any is."""
        from dsm_native._store.cache.draining import REFUSALS, describe_unsaved

        handle = self._handle
        failed = [one for one in dirty if one.name in due or REFUSALS.peek(handle, one.name)]
        consequence = (
            "the cluster retains them for the next process that opens the cache; to discard them, "
            f"run `dsm stop {handle.name} --no-checkpoint`"
            if stays
            else "they end with the cluster; give it a name to retain them"
        )
        for cache in failed:
            self._save_errors += (DSMError(f"{describe_unsaved(cache, handle)}; {consequence}"),)
        return bool(failed)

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
            try:
                if timer is not None:
                    self._close_timer(timer, is_owner)
                elif self._shares_saving():
                    self._is_saved = self._try_saving()
            except KeyboardInterrupt as interrupt:
                for error in self._describe_failure(interrupt):
                    log_error("%s", error)
                raise
            if self._is_saved:
                mark_saved(handle, finished_visits)
            self._timer = None

    def _close_timer(self, timer: CheckpointTimer, is_owner: bool) -> None:
        timer.close()
        self._is_saved = (error := timer.latest_error) is None
        if error is not None:
            # A cluster whose directory is gone for good could never be saved later either.
            is_curable = isinstance(error, OSError) and os.path.isdir(timer.path)
            if is_owner and not self._detached and is_curable:
                self._outlive_owner()
            self._save_errors += self._describe_failure(error)

    def _is_ending(self) -> bool:
        """Return whether an ownerless cluster ends with this handle, which must then be closed."""
        handle = self._handle
        is_saved = self._is_saved or not schedule.has_schedule(handle)
        may_remove = rules.may_remove(rules.LAST_LEAVE, is_saved)
        return may_remove and handle.begin_leaving() and not describe_hold(handle)

    def _release_workers(self, stops: bool) -> None:
        """If the cluster ends now, let its workers release their objects, and save their writes."""
        handle = self._handle
        if handle.forked or not ending.has_holders(handle):
            return
        with contextlib.suppress(ClosedError, CorruptError):
            if stops or self._is_ending():
                self._has_asked_workers = True
                ending.release_workers(handle)
                if self._is_saved:
                    with self._save_lock.get():
                        self._is_saved = self._try_saving()
                elif not stops:
                    schedule.end_cluster(handle, has_writers=False)

    def _end_if_last(self, has_tasks: bool) -> None:
        """Just before closing, remove a cluster that the core would spare for its unsaved data."""
        handle = self._handle
        if handle.forked:
            return
        with contextlib.suppress(ClosedError, CorruptError):
            is_spared = self._is_saved or header.read(handle.descriptor, "held")
            if is_spared and self._is_ending():
                was_alone = self._visits == self._count_visits()
                has_work = has_tasks or has_residents(handle)
                has_writers = has_work and schedule.has_other_processes(handle)
                if rules.may_remove(rules.LAST_LEAVE, was_alone or self._try_saving()):
                    try:
                        schedule.end_cluster(handle, has_writers)
                    except DSMError as error:
                        self._save_errors += (error,)

    def _close_handle(self, handle: Handle) -> None:
        """Close the handle, which stops all writes, and save those since the final checkpoint."""
        is_due = self._is_saved and self._has_late_writers and not handle.closed
        if self._has_asked_workers:
            ending.withdraw(handle)
        if self._is_visitor or attached.own() is not None:  # neither keeps the cluster alive
            handle.close()
        else:
            close_client(handle)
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
            from dsm_native._cluster import sigterm

            sigterm.unregister(self._handle)
