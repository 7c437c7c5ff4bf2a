"""CPython's tests of locks, events, conditions, semaphores and barriers, with the cluster's."""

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


class SemaphoreTest(lock_tests.SemaphoreTests):
    semtype = staticmethod(ours.semaphore)


class BoundedSemaphoreTest(lock_tests.BoundedSemaphoreTests):
    semtype = staticmethod(ours.bounded_semaphore)


class BarrierTest(lock_tests.BarrierTests):
    barriertype = staticmethod(ours.barrier)
