"""The storage of a dict, set or namespace, on which a change of any size is atomic.

The root is stored under the table's number. It holds the latest changes, and refers to immutable
objects: runs of older items (`_native/managers/runs.pxi`) and large values, alone or in shelves.
One conditional put of the root commits a change. A small change is only that put, without a lock.

Only the holder of the table's lock creates and deletes the other objects:

    1. delete the root's garbage
    2. put the old root, with the new objects as its garbage
    3. put the new objects
    4. put the new root, with the replaced objects as its garbage; this commits the change
    5. delete that garbage, and put the root without it

Every object is thus in use or listed as garbage, and a kill at any step leaks nothing. A negative
number in the garbage stands for a run together with its large values. While a root has garbage,
every writer takes the lock. A writer that loses repeatedly uses this to make the others wait.

A reader sees the table of one root, and starts again if an object is gone. It then also asks for
the lock, but repeats its attempts while it waits. A stopped holder therefore blocks no reader.

A signal handler may use the table while its thread holds the lock. It retains the garbage, which
the thread may be storing. The thread's next put of the root fails, and the thread starts again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from dsm_native._base.log import warn
from dsm_native._managers.owned.owner import SLICE_S, Owner
from dsm_native._managers.owned.spare import free_spare, require_spare
from dsm_native._managers.proxy import new_number
from dsm_native._native.managers.entries import (
    MissingPartError,
    Snapshot,
    delete_objects,
    encode_empty_root,
    list_references,
    replace_garbage,
)
from dsm_native._native.waiting import version_of
from dsm_native._store.sync.locks import Lock
from dsm_native.exceptions import (
    CorruptError,
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    NotOwnerError,
    StoreFullError,
    VersionConflictError,
)

ROOT_BYTES = 2048  # of the rows in a root, which every call copies
GROWTH = 6  # from one run to the next; more makes reads faster and writes slower
UNLOCKED_ATTEMPTS = 3
RESERVED = 0  # garbage that is no object's number
READER_WAIT_S = 0.01  # for the lock, before the first further attempt without it
WARNING_SLICES = 150  # of a wait for the lock
OUTDATED: Any = object()  # MISSING can be the result of an operation

Result = TypeVar("Result")
Operation = Callable[..., Result]  # of a snapshot and further arguments; it may be repeated


def _warn_of_wait(seconds: float) -> None:
    warn(
        "a change of a managed dict, set or namespace has waited %.0f s for another process; "
        "if that process is stopped, resume or kill it",
        seconds,
    )


class Table:
    """One process's access to a table. All methods are thread-safe."""

    def __init__(self, owner: Owner, number: int) -> None:
        self.owner, self.region, self.number = owner, owner.region, number

    def create(self) -> None:
        """Store the empty table."""
        self.region.put(self.number, encode_empty_root())
        if not self.has_ample_space(0):  # other objects may fill the store before this one grows
            with suppress(StoreFullError):
                require_spare(self.region)

    def free(self) -> None:
        """Delete the table, without waiting for its lock."""
        last = Snapshot(self.region, self.region.pop(self.number), 0)
        last.clear()
        self._delete(last.garbage + last.released)

    def count_keys(self) -> int:
        """Return the number of keys."""
        return Snapshot(self.region, self.region[self.number], 0).length

    def has_ample_space(self, new_keys: int) -> bool:
        """Return whether rows may hold medium values. A merge must copy all rows into one run."""
        return self.owner.has_ample_space(self.count_keys() + new_keys)

    def build_shelves(self, entries: list[Any], size_min: int) -> dict[int, Any]:
        """Call `Owner.build_shelves` for this table."""
        return self.owner.build_shelves(entries, size_min, self.count_keys())

    def read(self, operation: Operation[Result], *args: Any) -> Result:
        """Run an operation that changes nothing."""

        def attempt(_: bool = False) -> Any:
            return self._apply(self._open(), operation, args)

        try:
            result: Result = attempt()
            return self._run_locked(attempt, attempt) if result is OUTDATED else result
        except DSMError:
            self.owner.check()
            raise

    def change(self, operation: Operation[Result], *args: Any) -> Result:
        """Run an operation, and commit the change that it prepares."""
        region, number = self.region, self.number
        try:
            for _ in range(UNLOCKED_ATTEMPTS):
                data, version = region.get_versioned(number)
                now = Snapshot(region, data, version)
                try:
                    result = operation(now, *args)
                    if not now.has_changed:
                        return result
                    if (root := now.encode_alone(ROOT_BYTES)) is None:
                        break
                    region.put(number, root, if_version=version)
                    return result
                except (MissingPartError, VersionConflictError):
                    result = OUTDATED
                except LockTimeoutError:
                    self._report_stopped_put()
                    result = OUTDATED
                except StoreFullError:
                    result = OUTDATED
                    break
            return self._change_locked(operation, args, now, result)
        except DSMError as error:
            self.owner.report_failure(error)
            raise

    def _open(self) -> Snapshot:
        return Snapshot(self.region, *self.region.get_versioned(self.number))

    def _apply(self, now: Snapshot, operation: Operation[Any], args: tuple[Any, ...]) -> Any:
        try:
            return operation(now, *args)
        except MissingPartError:
            if version_of(self.region, self.number) != now.version:
                return OUTDATED
        raise CorruptError("cannot read the managed dict: a part of it was lost; create a new dict")

    def _change_locked(
        self, operation: Operation[Result], args: tuple[Any, ...], now: Snapshot, result: Result
    ) -> Result:
        """Commit the change that `now` has prepared, or repeat the operation if it is outdated."""
        growth, has_lost, refusals = GROWTH, False, 0

        def attempt(is_nested: bool) -> Any:
            nonlocal now, result, growth, has_lost, refusals
            try:
                if result is OUTDATED or version_of(self.region, self.number) != now.version:
                    now.close()
                    now = self._reserve() if has_lost else self._open()
                    result = self._apply(now, operation, args)
                    if result is OUTDATED or not now.has_changed:
                        return result
                    now.encode_alone(0)
                root = self._apply(now, Snapshot.encode, (ROOT_BYTES, growth, new_number()))
                if root is not OUTDATED:
                    if now.created and not self._is_removal(now):
                        require_spare(self.region)
                    self._commit(now, root, is_nested)
                    return result
            except VersionConflictError:
                has_lost = True
            except LockTimeoutError:
                self._report_stopped_put()
            except StoreFullError:
                refusals += not growth
                if not self._is_removal(now) or not (growth or free_spare(self.region, refusals)):
                    raise
                growth = 0  # a removal must not depend on the space for a merge
            result = OUTDATED
            return result

        return self._run_locked(attempt)  # type: ignore[no-any-return]

    def _is_removal(self, now: Snapshot) -> bool:
        return now.length < Snapshot(self.region, now.data, 0).length

    def _report_stopped_put(self) -> None:
        """Handle a put that timed out behind another one, before the caller tries again."""
        self.owner.check()
        _warn_of_wait(self.region._handle.lock_timeout)

    def _reserve(self) -> Snapshot:
        """Return the snapshot of a root that only the holder of the lock can replace."""
        while not (now := self._open()).garbage:
            with suppress(VersionConflictError):
                self._put_root(now.data, [RESERVED], now.version)
        return now

    def _put_root(self, root: bytes, garbage: list[int], version: int) -> int:
        return self.region.put(self.number, replace_garbage(root, garbage), if_version=version)

    def _commit(self, now: Snapshot, root: bytes, is_nested: bool) -> None:
        now.close()
        version, garbage = now.version, now.garbage
        if garbage and not is_nested:
            self._delete(garbage)
            garbage = []
        try:
            if now.created:
                version = self._put_root(now.data, [*garbage, *now.created], version)
                self.region.put_many(now.created)
            version = self._put_root(root, garbage + now.released, version)
        except (VersionConflictError, StoreFullError):  # these prove that nothing was committed
            self._delete(now.created)
            raise
        if now.released:
            try:
                self._delete(now.released)
                self._put_root(root, garbage, version)
            except (VersionConflictError, StoreFullError, LockTimeoutError):
                pass  # the change is committed, and the next writer deletes the garbage

    def _delete(self, garbage: Iterable[int]) -> None:
        objects = []
        for number in garbage:
            if number < 0:
                with suppress(MissingPartError):
                    self._delete_objects(list_references(self.region, -number))
            if number != RESERVED:
                objects.append(abs(number))
        self._delete_objects(objects)

    def _delete_objects(self, numbers: list[int]) -> None:
        for number in delete_objects(self.region, self.owner.shelves.release(numbers)):
            with suppress(KeyNotFoundError):
                self.region.delete(number)

    def _await_lock(self, lock: Lock, read: Callable[[], Any] | None) -> Any:
        """Acquire the lock and return OUTDATED, unless `read` has a result before that."""
        for count, seconds in enumerate(self.owner.slice_wait(None)):
            if lock.acquire(True, READER_WAIT_S if read and not count else seconds):
                break
            if read and (result := read()) is not OUTDATED:
                return result
            if count == WARNING_SLICES:
                _warn_of_wait(count * SLICE_S)
        return OUTDATED

    def _run_locked(
        self, attempt: Callable[[bool], Any], read: Callable[[], Any] | None = None
    ) -> Any:
        """Repeat `attempt(is_nested)` under the lock until it has a result."""
        lock, result = self.owner.find_lock(self.number), OUTDATED
        is_nested = lock._is_owned()
        try:
            if not is_nested and not lock.acquire(False):
                result = self._await_lock(lock, read)
            while result is OUTDATED:
                result = attempt(is_nested)
            return result
        finally:
            if not is_nested:
                try:  # noqa: SIM105 - an interrupt could follow any call before the release
                    lock.release()
                except NotOwnerError:
                    pass
