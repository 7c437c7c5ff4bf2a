# Steps that Ctrl-C must not interrupt: taking the receiver role, completing a future, entering a
# block.
#
# Python runs signal handlers between bytecodes. A compiled function is therefore atomic with
# respect to their exceptions, as long as it calls no Python function.
# `threading.Condition.__enter__` is a Python function, and an interrupt in it leaves the lock held.
# Our futures use a compiled condition.
#
# No user code runs here, so none can delay other results. The thread that requests a result
# unpickles it, and a separate thread runs callbacks.
from dsm_native._native.tasks.mailbox cimport PAYLOAD_PICKLE, RECORD_RESULT

import threading
from collections import deque

from dsm_native._native.tasks.task_lock import guarded
from dsm_native._native.upstream import may_block_on_set

cdef extern from "Python.h":
    unsigned long PyThread_get_thread_ident() noexcept nogil

cdef unsigned long main_thread = threading.main_thread().ident


class Condition(threading.Condition):
    """A condition whose `with` statement is atomic with respect to signals."""

    def __init__(self):
        # The base class also binds the lock's methods to each instance, but few futures use them.
        self._lock = threading.RLock()
        self._waiters = deque()

    def acquire(self, blocking=True, timeout=-1):
        return self._lock.acquire(blocking, timeout)

    def release(self):
        self._lock.release()

    def _release_save(self):
        return self._lock._release_save()

    def _acquire_restore(self, state):
        self._lock._acquire_restore(state)

    def _is_owned(self):
        return self._lock._is_owned()

    def __enter__(self):
        return self._lock.__enter__()

    def __exit__(self, *exception):
        return self._lock.__exit__(*exception)


def call_holding(lock, call):
    """Run `call` under the lock if the lock is free. Return whether it ran."""
    if not lock.acquire(False):
        return False
    try:
        call()
    finally:
        lock.release()
    return True


@guarded
def complete_task(task):
    """Deliver a finished task to its consumer, if it has one, and detach the consumer.

    Return False if the consumer cannot accept it now.
    """
    receiver = task.receiver
    if receiver is not None and not receiver._complete(task):
        return False
    task.completed()
    return True


def complete(future, task, notifications, callbacks):
    """Mark the future as done and notify its waiters. Calling this again is harmless.

    A pickled result stays pickled until it is requested. Helper threads serve the two queues, so
    that users' callbacks do not delay notifications. Return False if another thread holds the
    future's lock, because the thread that delivers results must never wait.
    """
    condition = future._condition
    lock = condition._lock
    if not lock.acquire(False):
        return False
    try:
        if future._state not in ("PENDING", "RUNNING"):
            return True
        if task.kind == RECORD_RESULT and task.outcome_codec < PAYLOAD_PICKLE:
            future._result = task.outcome
        else:
            future._unread = task
        future._state = "FINISHED"
        waiting = condition._waiters
        while waiting:
            try:
                waiting.popleft().release()
            except (IndexError, RuntimeError):
                pass  # the waiter has just timed out
        if future._waiters:
            notification = WaiterNotifier(future, list(future._waiters), task.kind == RECORD_RESULT)
            # Notifying runs Python code, which a signal can interrupt and which may wait for an
            # interrupted thread.
            if PyThread_get_thread_ident() == main_thread or notification.blocks():
                notifications.put(notification.notify)
            else:
                notification.notify()
        if future._done_callbacks:
            callbacks.put(future._run_callbacks)
    finally:
        lock.release()
    return True


@guarded
def keep(future, task, bint good, value):
    """Store a future's decoded outcome. If two threads decode it, the first one wins."""
    if future._unread is task:
        if good:
            future._result = value
        else:
            future._exception = value
        future._unread = None


cdef class WaiterNotifier:
    """Notifies the callers of `concurrent.futures.wait` and `as_completed`."""

    cdef object future
    cdef list waiters
    cdef bint good

    def __cinit__(self, future, list waiters, bint good):
        self.future = future
        self.waiters = waiters
        self.good = good

    def blocks(self):
        """Return whether notifying would block, because a waiter holds its lock."""
        for waiter in self.waiters:
            lock = getattr(waiter, "lock", None)
            if may_block_on_set(waiter.event) or (lock is not None and lock.locked()):
                return True
        return False

    def notify(self):
        """Notify all waiters."""
        with self.future._condition:
            for waiter in self.waiters:
                if self.good:
                    waiter.add_result(self.future)
                else:
                    waiter.add_exception(self.future)


cdef class Taken:
    """A `with` statement over Python `acquire` and `release` that no interrupt leaves acquired.

    `_held` records by thread what was acquired through this object, so threads may share it.
    """

    def __enter__(self):
        thread = PyThread_get_thread_ident()
        before = self._held.get(thread)
        try:
            self.acquire()
        except BaseException:
            if self._held.get(thread) is not before:  # interrupted after the acquisition
                self.release()
            raise
        return self

    def __exit__(self, *exception):
        try:
            self.release()
        except BaseException:
            if PyThread_get_thread_ident() in self._held:  # interrupted before the release
                try:
                    self.release()
                except Exception:
                    pass
            raise
