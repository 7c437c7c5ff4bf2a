"""CPython's tests of queues between processes, with `dsm_native.mp` and each start method."""

import multiprocessing
import unittest
from unittest import mock

import ours
from campaigns import SAMPLED

from dsm_native import mp
from dsm_native.mp import queues

METHODS = ["fork", "spawn", "forkserver"]

theirs = ours.theirs("_test_multiprocessing")


class Queues(theirs._TestQueue, theirs.ProcessesMixin):
    Queue = staticmethod(mp.Queue)
    JoinableQueue = staticmethod(mp.JoinableQueue)

    @classmethod
    def setUpClass(cls):  # noqa: N802
        cls.addClassCleanup(mp.set_start_method, mp.get_start_method(allow_none=True), force=True)
        mp.set_start_method(cls.method, force=True)
        # Some tests look the classes up in the standard module.
        names = {"Queue": mp.Queue, "JoinableQueue": mp.JoinableQueue, "queues": queues}
        cls.enterClassContext(mock.patch.multiple(multiprocessing, **names))
        super().setUpClass()


for method in METHODS[:1] if SAMPLED else METHODS:
    name = f"{method.title()}QueueTest"
    globals()[name] = type(name, (Queues, unittest.TestCase), {"method": method})
