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
from dsm_native._native.mailbox cimport PAYLOAD_PICKLE, RECORD_RESULT

import threading

cdef extern from "Python.h":
    unsigned long PyThread_get_thread_ident() noexcept nogil

cdef unsigned long main_thread = threading.main_thread().ident


class Condition(threading.Condition):
    """A condition whose `with` no signal can leave half done."""

    def __enter__(self):
        return self._lock.__enter__()

    def __exit__(self, *exception):
        return self._lock.__exit__(*exception)


def call_holding(lock, call):
    """Calls, holding the lock, unless somebody else has it; whether it did."""
    if not lock.acquire(False):
        return False
    try:
        call()
    finally:
        lock.release()
    return True


def complete_task(task):
    """Gives an answered task to who wants it, if anybody does; from then on nobody does.

    False if that one cannot take it just now.
    """
    receiver = task.receiver
    if receiver is not None and not receiver._complete(task):
        return False
    task.completed()
    return True


def complete(future, task, notifications, callbacks):
    """The future is done, and everybody who waits for it is told. Again is harmless.

    What is to be unpickled stays so until somebody asks for it. Both queues are of threads that
    make calls, those of users apart. False if somebody is just looking at the future: who hands out
    waits for nobody.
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
            except RuntimeError:
                pass  # it has just given up
        if future._waiters:
            notification = Telling(future, list(future._waiters), task.kind == RECORD_RESULT)
            # It is Python code: signals interrupt it, and it may wait for one who was interrupted.
            if PyThread_get_thread_ident() == main_thread or notification.blocks():
                notifications.put(notification.notify)
            else:
                notification.notify()
        if future._done_callbacks:
            callbacks.put(future._run_callbacks)
    finally:
        lock.release()
    return True


def keep(future, task, bint good, value):
    """The future has been read; of two threads that did so, the first one's reading counts."""
    if future._unread is task:
        if good:
            future._result = value
        else:
            future._exception = value
        future._unread = None


cdef class Telling:
    """Tells those who wait by `concurrent.futures.wait` and its like."""

    cdef object future
    cdef list waiters
    cdef bint good

    def __cinit__(self, future, list waiters, bint good):
        self.future = future
        self.waiters = waiters
        self.good = good

    def blocks(self):
        """Whether one of them is just looking at what he waits for."""
        for waiter in self.waiters:
            lock = getattr(waiter, "lock", None)
            condition = getattr(waiter.event, "_cond", None)  # the events of gevent have none
            if condition is None or condition._lock.locked():
                return True
            if lock is not None and lock.locked():
                return True
        return False

    def notify(self):
        """Does so."""
        with self.future._condition:
            for waiter in self.waiters:
                if self.good:
                    waiter.add_result(self.future)
                else:
                    waiter.add_exception(self.future)


cdef class Taken:
    """`with` over acquire and release that are Python: an interrupt leaves nothing taken.

    `_held` says by thread what is taken through this object, so that threads may share it.
    """

    def __enter__(self):
        thread = PyThread_get_thread_ident()
        before = self._held.get(thread)
        try:
            self.acquire()
        except BaseException:
            if self._held.get(thread) is not before:  # the interrupt came when it had been taken
                self.release()
            raise
        return self

    def __exit__(self, *exception):
        try:
            self.release()
        except BaseException:
            if PyThread_get_thread_ident() in self._held:  # it came before it was given back
                try:
                    self.release()
                except Exception:
                    pass
            raise
