"""CPython's tests of locks and queues between processes, with the cluster's."""

import unittest

import ours

theirs = ours.theirs("_test_multiprocessing")


class Ours(theirs.ProcessesMixin):
    TYPE = "cluster"  # their own kinds are looked into, at private fields
    Lock = staticmethod(ours.lock)
    RLock = staticmethod(ours.rlock)
    Event = staticmethod(ours.event)
    Condition = staticmethod(ours.condition)
    Semaphore = staticmethod(ours.semaphore)
    BoundedSemaphore = staticmethod(ours.bounded_semaphore)
    Barrier = staticmethod(ours.barrier)
    Queue = staticmethod(ours.queue)
    JoinableQueue = staticmethod(ours.queue)


class LockTest(theirs._TestLock, Ours, unittest.TestCase):
    pass


class SemaphoreTest(theirs._TestSemaphore, Ours, unittest.TestCase):
    pass


class ConditionTest(theirs._TestCondition, Ours, unittest.TestCase):
    pass


class EventTest(theirs._TestEvent, Ours, unittest.TestCase):
    pass


class BarrierTest(theirs._TestBarrier, Ours, unittest.TestCase):
    """In the tests of timeouts, one party stays away until the others have timed out."""

    def Barrier(self, *arguments, **settings):  # noqa: N802
        self.latest = ours.barrier(*arguments, **settings)
        return self.latest

    def test_timeout(self):
        with ours.sleeping_until(theirs, lambda: self.latest.broken):
            super().test_timeout()

    def test_default_timeout(self):
        with ours.sleeping_until(theirs, lambda: self.latest.broken):
            super().test_default_timeout()


class QueueTest(theirs._TestQueue, Ours, unittest.TestCase):
    pass
