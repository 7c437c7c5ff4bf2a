"""The exception that a pool's caller gets for each kind of failure."""

from __future__ import annotations

import errno
import os
import resource
import sys
import traceback
from multiprocessing import pool

from dsm_native import exceptions
from dsm_native._base.log import warn
from dsm_native._base.notes import add_note, note_input_thread, note_item, wrap_stop_iteration


class DescriptorError(OSError, RuntimeError, EOFError):
    """A lack of descriptors. The standard pool fails with any of these types, by chance."""


class UnsentDescriptorError(pool.MaybeEncodingError, EOFError):  # type: ignore[name-defined,misc]
    """A worker's lack of descriptors for a result."""


class PoolErrors:
    """The exceptions of `multiprocessing.Pool`, and ours where that pool would hang."""

    caught: type[BaseException] = Exception  # any other exception of a call ends its worker

    def for_task(self, error: BaseException) -> object:
        """Return an object that is unpickled as the error, with its traceback as the cause."""
        return pool.ExceptionWithTraceback(error, error.__traceback__)  # type: ignore[attr-defined]

    def note_items(self, error: BaseException, first: int, count: int) -> None:
        """Name the item of a map in its error, or all items of a message that has failed."""
        if count == 1:
            note_item(error, first)
        else:
            items = f"one of items {first} to {first + count - 1}"
            add_note(error, f"raised for {items} of the map, counted from 0")

    def note_input(self, error: BaseException) -> None:
        """Explain an error that the input of an iterator has raised."""
        note_input_thread(error)

    def for_iterator(self, error: BaseException) -> BaseException:
        """Return the exception that the iterator of a map raises for a failed call."""
        return wrap_stop_iteration(error)

    def for_unsent_call(self, error: BaseException) -> BaseException:
        """Return the outcome of a call that cannot be pickled."""
        return add_note(error, self.explain_descriptors(error))

    def for_unsent_result(self, error: BaseException, value: object) -> object:
        """Return the outcome of a call whose result or exception cannot be pickled."""
        if explanation := self.explain_descriptors(error):
            # The `repr` of a tensor imports modules, which needs a descriptor.
            return UnsentDescriptorError(f"{explanation} ({error!r})", type(value))
        return pool.MaybeEncodingError(error, value)  # type: ignore[attr-defined]

    def for_unreadable_message(self, error: BaseException) -> BaseException:
        """Return the outcome of a call that cannot be unpickled, or whose result cannot."""
        note = "dsm_native.mp could not unpickle a call, its result or its exception."
        if isinstance(error, EOFError | ConnectionError | FileNotFoundError):
            note += " The sender of a tensor or connection must live until it has been received."
        explanation = self.explain_descriptors(error)
        if explanation and not isinstance(error, ConnectionError):
            lack = DescriptorError(errno.EMFILE, f"{explanation} ({error!r})")
            lack.__cause__ = error
            return lack
        return add_note(add_note(error, note), explanation)

    def is_out_of_descriptors(self, error: BaseException) -> bool:
        """Return whether an error shows that this process has no free descriptor."""
        if isinstance(error, OSError):
            return error.errno == errno.EMFILE
        # PyTorch reports it only as text, and `multiprocessing` only as a missing descriptor.
        signs = os.strerror(errno.EMFILE), "received 0 items of ancdata"
        return type(error) is RuntimeError and any(sign in str(error) for sign in signs)

    def explain_descriptors(self, error: BaseException) -> str:
        """Return the cause and remedy if passing descriptors has failed, or else ""."""
        if self.is_out_of_descriptors(error):
            cause = f"process {os.getpid()} has run out of file descriptors"
        elif isinstance(error, EOFError | ConnectionResetError) and _is_from_sharer(error):
            cause = "its sender has run out of file descriptors, or has exited"
        else:
            return ""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return (
            f"cannot pass a value between the processes of a pool: {cause}. Each tensor, "
            f"HashTable or connection holds one while it exists, and the limit is {limit}. Pass "
            "numpy arrays (tensor.numpy(), table.to_numpy()), or raise the limit with `ulimit -n`."
        )

    def for_lost_worker(self, message: str, pid: int, ending: str) -> BaseException:
        """Return the outcome of a call that has no attempt or no worker left."""
        return exceptions.WorkerLostError(message, pid, ending)

    def for_interrupted_call(self, function: str) -> BaseException:
        """Return the outcome of a call whose worker is about to exit because of Ctrl-C."""
        pid, ending = os.getpid(), "it was ended by KeyboardInterrupt"
        message = f"a call lost worker {pid}: {ending} while running {function}"
        return self.for_lost_worker(message, pid, ending)

    def for_fork(self, owner: int) -> BaseException:
        """Return the error of a child that uses its parent's pool."""
        return exceptions.ForkedError(
            f"cannot use a pool of process {owner} in its forked child; create a pool in the child"
        )

    def report_initializer(self, error: BaseException) -> None:
        """Report an initializer's exception in the worker, which then exits."""
        raise error

    def report_memory_limit(self, size: int) -> None:
        """Warn that a worker is about to send a result for which the memory may not suffice."""
        warn(
            "copying a pool's result of %d MiB may exceed the memory limit. Without swap, the "
            "kernel then kills a process; return smaller parts, retain fewer results, use fewer "
            "workers, or raise the limit",
            size >> 20, once="result beyond the memory limit",
        )  # fmt: skip

    def report_callback(self, error: BaseException) -> None:
        """Report a callback's exception, which has no caller to reach."""
        sys.excepthook(type(error), error, error.__traceback__)


def _is_from_sharer(error: BaseException) -> bool:
    modules = (
        frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)
    )
    return "multiprocessing.resource_sharer" in modules
