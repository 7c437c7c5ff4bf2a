"""CPython's tests of pools, executors and managers, with `dsm_native.mp` and each start method."""

import importlib
import multiprocessing
import unittest
from concurrent import futures
from unittest import mock

import ours
from campaigns import SAMPLED

from dsm_native import mp

METHODS = ["fork", "spawn", "forkserver"]
FILES = ["executor", "util", "test_process_pool", "test_wait", "test_as_completed"]
FILES += ["test_init", "test_shutdown", "test_deadlock"]
EXECUTOR_CASES = {
    "Executor": "ProcessPoolExecutorTest",
    "Wait": "WaitTests",
    "AsCompleted": "AsCompletedTests",
    "Shutdown": "ProcessPoolShutdownTest",
    "Deadlock": "ExecutorDeadlockTest",
    "Initializer": "InitializerMixin",
    "FailingInitializer": "FailingInitializerMixin",
}
SCRIPT_SETUP = """
import concurrent.futures, multiprocessing, dsm_native.mp
concurrent.futures.ProcessPoolExecutor = dsm_native.mp.ProcessPoolExecutor
multiprocessing.Pool = dsm_native.mp.Pool
"""

theirs = ours.theirs("_test_multiprocessing")
script_helper = ours.theirs("support.script_helper")
suite = ours.theirs("test_concurrent_futures")  # a folder, or one file with all of them
files = [suite]
if hasattr(suite, "__path__"):
    files = [importlib.import_module(f"{suite.__name__}.{name}") for name in FILES]
names = {name: value for file in files for name, value in vars(file).items()}


def run_script(option, script, run=script_helper.assert_python_ok):
    return run(option, SCRIPT_SETUP + script)


class Replaced:
    """Their tests and scripts also look the classes up in the standard modules."""

    test_force_shutdown_workers = None  # it mocks private objects, in subtests that xfail misses

    @classmethod
    def setUpClass(cls):  # noqa: N802
        previous = mp.get_start_method(allow_none=True)
        cls.addClassCleanup(mp.set_start_method, previous, force=True)
        mp.set_start_method(cls.ctx, force=True)
        patches = [(multiprocessing, "Pool", mp.Pool)]
        patches += [(futures, "ProcessPoolExecutor", mp.ProcessPoolExecutor)]
        patches += [(file, "assert_python_ok", run_script) for file in (*files, script_helper)]
        patches += [
            (file, "BrokenProcessPool", futures.process.BrokenProcessPool) for file in files
        ]
        for patch in patches:
            cls.enterClassContext(mock.patch.object(*patch, create=True))
        super().setUpClass()


class Pools(theirs._TestPool):
    def test_release_task_refs(self):
        with ours.sleeping_until(theirs, lambda: theirs.CountedObject.n_instances == 0):
            super().test_release_task_refs()


class Processes(theirs.ProcessesMixin):
    Pool = staticmethod(mp.Pool)


class Managed(theirs.ManagerMixin):
    @classmethod
    def setUpClass(cls):  # noqa: N802
        cls.manager = mp.Manager()

    @classmethod
    def tearDownClass(cls):  # noqa: N802
        cls.manager.shutdown()


class Executors(names["ExecutorMixin"]):
    executor_type = mp.ProcessPoolExecutor

    def get_context(self):
        return mp.get_context(self.ctx)

    def create_event(self):  # since Python 3.14
        return self.manager.Event()


CASES = {
    "Pool": (Pools, Processes, unittest.TestCase),
    "PoolErrors": (theirs._TestPoolWorkerErrors, Processes, unittest.TestCase),
    "PoolLifetime": (theirs._TestPoolWorkerLifetime, Processes, unittest.TestCase),
    "ManagedPool": (Pools, Managed, unittest.TestCase),
    "Containers": (theirs._TestContainers, Managed, unittest.TestCase),
}
for title, name in EXECUTOR_CASES.items():
    CASES[title] = names[name], Executors, names["BaseTestCase"]
CASES["Shutdown"] = ours.CancelsAfterFirstStart, *CASES["Shutdown"]

# CI runs the first method. The others start thousands of interpreters.
for method in METHODS[:1] if SAMPLED else METHODS:
    for title, bases in CASES.items():
        name = f"{method.title()}{title}Test"
        globals()[name] = type(name, (Replaced, *bases), {"ctx": method})
