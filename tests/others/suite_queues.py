"""CPython's tests of `queue.Queue` and `queue.SimpleQueue`, with the cluster's queues."""

import queue
import unittest

import ours

import dsm_native as dsm

test_queue = ours.theirs("test_queue")


class QueueTest(test_queue.BaseQueueTestMixin, unittest.TestCase):
    queue = queue

    def setUp(self):
        self.type2test = ours.queue
        super().setUp()


class ManagerQueueTest(QueueTest):
    def setUp(self):
        super().setUp()
        self.type2test = self.enterContext(dsm.mp.Manager()).Queue


class MpQueueTest(QueueTest):
    def setUp(self):
        super().setUp()
        self.type2test = dsm.mp.JoinableQueue


for name in dir(QueueTest):  # other suites have the other calls of these queues
    if name.startswith("test_") and not name.startswith("test_shutdown"):
        setattr(ManagerQueueTest, name, None)
        setattr(MpQueueTest, name, None)


class SimpleQueueTest(test_queue.BaseSimpleQueueTest, unittest.TestCase):
    queue = queue
    type2test = staticmethod(ours.queue)
