"""CPython's tests of locks, events, conditions, semaphores and barriers, with the cluster's."""

import sys

import ours

lock_tests = ours.theirs("lock_tests")


class LockTest(lock_tests.LockTests):
    locktype = staticmethod(ours.lock)


class RLockTest(lock_tests.RLockTests):
    locktype = staticmethod(ours.rlock)


class ConditionAsRLockTest(lock_tests.RLockTests):
    locktype = staticmethod(ours.condition)


class ConditionTest(lock_tests.ConditionTests):
    condtype = staticmethod(ours.condition)


class EventTest(lock_tests.EventTests):
    eventtype = staticmethod(ours.event)

    def test_set_and_clear(self):
        """A thread that has released the GIL inside `wait` has read the event's state."""

        def all_wait():
            waiting = [
                frame
                for frame in sys._current_frames().values()
                if frame.f_code.co_qualname.endswith("test_set_and_clear.<locals>.f")
                and frame.f_lineno > frame.f_code.co_firstlineno
            ]
            return len(waiting) == 5

        with ours.sleeping_until(lock_tests, all_wait):
            super().test_set_and_clear()


class SemaphoreTest(lock_tests.SemaphoreTests):
    semtype = staticmethod(ours.semaphore)


class BoundedSemaphoreTest(lock_tests.BoundedSemaphoreTests):
    semtype = staticmethod(ours.bounded_semaphore)


class BarrierTest(lock_tests.BarrierTests):
    barriertype = staticmethod(ours.barrier)
    defaultTimeout = 30.0  # noqa: N815

    def test_timeout(self):
        """One party stays away until the others have timed out."""
        self.defaultTimeout = 0.4  # for the second wait only, since the barrier exists already
        with ours.sleeping_until(lock_tests, lambda: self.barrier.broken):
            super().test_timeout()
