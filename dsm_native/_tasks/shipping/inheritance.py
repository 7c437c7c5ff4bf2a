"""Passes the locks, values, arrays, queues and events of `multiprocessing` to nodes.

They may be among a function's globals and an initializer's arguments, as for a spawned child.
Semaphores are opened by name. Pipes and memory are opened through /proc, by any number of nodes,
while the sender has them open. Semaphores of the "fork" start method have no name and are refused.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys
from collections.abc import Iterator
from typing import Any

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._native import upstream
from dsm_native.exceptions import UsageError


def is_refused(error: BaseException) -> bool:
    """Return whether `multiprocessing` refused to pickle an object outside of a spawn."""
    return type(error) is RuntimeError and "through inheritance" in str(error)


def advise(error: Exception) -> None:
    """Add the remedy to the error if it is such a refusal."""
    if is_refused(error):
        error.add_note(
            "nodes inherit such objects only through initargs and the globals of a task's "
            "function; as an argument, use the Lock, Value, Array, Queue or Event of a "
            "dsm_native.Manager(cluster)"
        )


class Descriptor:
    """A file descriptor of this process, which `detach` reopens in another process."""

    def __init__(self, descriptor: int) -> None:
        self._path = f"/proc/{os.getpid()}/fd/{descriptor}"
        self._flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_NONBLOCK)
        self._inode = os.fstat(descriptor).st_ino

    def detach(self) -> int:
        opened = reopen_descriptor(
            self._path, self._flags, lambda link: os.stat(link).st_ino == self._inode
        )
        if opened is None:
            raise UsageError(
                f"cannot open {self._path} on a node: the sender has closed it; keep the object "
                "alive until its tasks have finished"
            )
        return opened


class _Spawning(list[Any]):
    """Replaces the `Popen` of a child being spawned, and lists the objects that it inherits."""

    def duplicate_for_child(self, descriptor: int) -> int:
        return descriptor

    def DupFd(self, descriptor: int) -> Any:  # noqa: N802 - named by multiprocessing
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            return Descriptor(descriptor)
        from multiprocessing import resource_sharer

        return resource_sharer.DupFd(descriptor)  # only one node can receive it


@contextlib.contextmanager
def spawning() -> Iterator[list[Any]]:
    """Let this thread pickle inheritable objects. Yields a list of those to keep alive."""
    context: Any = sys.modules["multiprocessing.context"]
    before, child = context.get_spawning_popen(), _Spawning()
    try:
        context.set_spawning_popen(child)
        yield child
    finally:
        context.set_spawning_popen(before)


def note(value: Any) -> None:
    """Record a `multiprocessing` object that is being pickled, or refuse it if it has no name."""
    child = sys.modules["multiprocessing.context"].get_spawning_popen()
    if type(child) is not _Spawning:
        return
    if type(value).__module__ == "multiprocessing.synchronize" and upstream.is_unnamed_lock(value):
        raise UsageError(
            "cannot send a Lock, Value, Array, Queue or Event to a node: it was created for the "
            '"fork" start method; create it with multiprocessing.get_context("spawn")'
        )
    child.append(value)
