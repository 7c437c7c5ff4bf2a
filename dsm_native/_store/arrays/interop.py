"""Access to an array through standard POSIX objects, for programs that do not use dsm_native.

The cluster creates and removes every name; this module only opens them. Only a notifier imports
`posix_ipc`, because that import turns the GIL on in a free-threaded build.
"""

from __future__ import annotations

import mmap
import os
from dataclasses import dataclass
from functools import cache
from multiprocessing.shared_memory import SharedMemory
from operator import methodcaller
from typing import Any, Literal

import numpy as np

from dsm_native._base.lifetime.stale_segments import FOLDER
from dsm_native._native.arrays.array_notifier import Registration
from dsm_native.exceptions import ClosedError, KeyNotFoundError, SystemCallError, UsageError


class UntrackedSharedMemory(SharedMemory):
    """An existing segment, opened without the resource tracker of `multiprocessing`.

    Before Python 3.13 the base class registers every segment that it opens, and the tracker unlinks
    the segment when the process exits. Unregistering afterwards is not safe against a kill.
    """

    def __init__(self, location: ArraySegment) -> None:
        self._location, name = location, location.name
        try:
            descriptor = os.open(f"{FOLDER}/{name}", os.O_RDWR | os.O_NOFOLLOW)
        except FileNotFoundError:
            raise KeyNotFoundError(
                f"cannot open segment {name!r}: the array was resized, repaired or deleted, or the "
                f"cluster has stopped; call shared_memory() again"
            ) from None
        self._name, self._fd, self._track = f"/{name}", descriptor, False
        try:
            self._size = os.fstat(descriptor).st_size
            self._mmap = mmap.mmap(self._fd, self._size)
        except BaseException:
            self.close()
            raise
        self._buf = memoryview(self._mmap)

    def unlink(self) -> None:
        """Refuse to remove the name, which belongs to the cluster."""
        raise UsageError(
            f"cannot unlink segment {self.name!r}: it belongs to a cluster; call close(), or "
            f"delete the array with array.delete()"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("open"), (self._location,)


@dataclass(frozen=True)
class ArraySegment:
    """The location of an array's elements in POSIX shared memory. See `Array.shared_memory`.

    Attributes:
        name: The name of the segment, as `SharedMemory` takes it. Prefix it with "/" in C.
        offset: The byte offset of the first element. It is a multiple of 4,096.
        shape: The sizes along the axes.
        dtype: The numpy type of the elements.
        order: "C" for row-major order, or "F" for column-major order.
    """

    name: str
    offset: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    order: Literal["C", "F"]

    def open(self) -> SharedMemory:
        """Map the segment.

        Returns:
            A `multiprocessing.shared_memory.SharedMemory` that no resource tracker will unlink.
            Close it when you are done.

        Raises:
            KeyNotFoundError: If the array was resized, repaired or deleted since, or the cluster
                has stopped.
        """
        return UntrackedSharedMemory(self)


@cache
def _define_semaphore() -> Any:
    import posix_ipc  # type: ignore[import-not-found, unused-ignore]

    class Semaphore(posix_ipc.Semaphore):  # type: ignore[misc]
        """A semaphore that is unmapped when it is collected, which the base class does not do."""

        _missing_error = posix_ipc.ExistentialError  # modules are gone at interpreter exit

        def __del__(self) -> None:
            try:  # noqa: SIM105
                self.close()
            except self._missing_error:  # already closed, or never opened
                pass

    return Semaphore


class Notifier:
    """A named POSIX semaphore that is posted when an array changes. See `Array.notifier`.

    A `with` block yields the `posix_ipc.Semaphore`, and closes the notifier at its end.

    Attributes:
        name: The name by which other programs open the semaphore.
        semaphore: The open `posix_ipc.Semaphore`.
    """

    def __init__(self, registration: Registration) -> None:
        self._registration = registration
        self.name = registration.name
        semaphore_type = _define_semaphore()
        try:
            self.semaphore: Any = semaphore_type(self.name)
        except semaphore_type._missing_error:
            registration.close()
            raise ClosedError(
                f"cannot open notifier {self.name!r}: its array was deleted or its cluster stopped"
            ) from None
        except OSError as error:
            registration.close()
            message = f"cannot open notifier {self.name!r}: sem_open failed: {error}"
            raise SystemCallError(message) from error
        self.semaphore._registration = registration  # the caller may keep only the semaphore

    def close(self) -> None:
        """Stop the posts and remove the name. Calling it again does nothing.

        The semaphore stays usable while it is referenced, because another thread may be waiting on
        it. In a forked child, closing does not affect the parent's notifier.
        """
        self._registration.close()

    def __enter__(self) -> Any:
        return self.semaphore

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Notifier {self.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise UsageError(
            f"cannot pickle notifier {self.name!r}; pass its name, and open that with "
            f"posix_ipc.Semaphore(name)"
        )
