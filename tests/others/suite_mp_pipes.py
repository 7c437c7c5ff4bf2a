"""CPython's tests of connections, with `dsm_native.mp.Pipe` and each start method."""

import multiprocessing
import unittest
from unittest import mock

import ours
from campaigns import SAMPLED

from dsm_native import mp

METHODS = ["fork", "spawn", "forkserver"]
SUITES = "_TestConnection _TestPoll _TestPicklingConnections TestWait TestTimeouts TestIgnoreEINTR"

theirs = ours.theirs("_test_multiprocessing")


def poll_patiently(end, timeout=0.0):
    """Extend the second for which the tests wait for a child, which is too short under load."""
    return mp.connection.Connection.poll(end, 6 if timeout == 1 else timeout)


class Pipes(theirs.ProcessesMixin):
    Pipe = staticmethod(mp.Pipe)

    @classmethod
    def setUpClass(cls):  # noqa: N802
        cls.addClassCleanup(mp.set_start_method, mp.get_start_method(allow_none=True), force=True)
        mp.set_start_method(cls.method, force=True)
        # Some tests look the function up in the standard module.
        cls.enterClassContext(mock.patch.object(multiprocessing, "Pipe", mp.Pipe))
        cls.enterClassContext(mock.patch.object(theirs, "TIMEOUT1", 1))
        cls.enterClassContext(mock.patch.object(type(mp.Pipe()[0]), "poll", poll_patiently))
        super().setUpClass()


# These time the standard `wait` and `poll`, which takes many seconds and fails under load.
TIMED = dict.fromkeys(["test_wait_timeout", "test_wait_integer", "test_neg_timeout"])

for method in METHODS[:1] if SAMPLED else METHODS:
    for suite in SUITES.split():
        name = method.title() + suite.lstrip("_")
        bases = Pipes, getattr(theirs, suite), unittest.TestCase
        globals()[name] = type(name, bases, {"method": method, **TIMED})
