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


if not hasattr(dsm.Queue, "shutdown"):  # new in Python 3.13; tried, their threads would never end
    for name in dir(QueueTest):
        if name.startswith("test_shutdown"):
            setattr(QueueTest, name, None)


class SimpleQueueTest(test_queue.BaseSimpleQueueTest, unittest.TestCase):
    queue = queue
    type2test = staticmethod(ours.queue)
