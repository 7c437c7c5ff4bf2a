"""CPython's tests of executors and their futures, on the nodes of the cluster."""

import multiprocessing
from concurrent.futures import BrokenExecutor
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import ours

FILES = ["executor", "util", "test_process_pool", "test_wait", "test_as_completed"]
FILES += ["test_init", "test_shutdown", "test_deadlock"]

suite = ours.theirs("test_concurrent_futures")  # a folder, or one file with all of them
files = [suite]
if hasattr(suite, "__path__"):
    files = [import_module(f"{suite.__name__}.{name}") for name in FILES]
theirs = SimpleNamespace(**{name: value for file in files for name, value in vars(file).items()})

SETUP = f"""
import sys
sys.path.append({str(Path(__file__).parent)!r})
import ours
ours.cluster = ours.dsm.Cluster(nodes=2)
"""


def run_script(option, script):
    """Their scripts import the executor from the standard library."""
    return script_helper(option, SETUP + script.replace("from concurrent.futures", "from ours"))


for file in files:
    if hasattr(file, "assert_python_ok"):
        script_helper, file.assert_python_ok = file.assert_python_ok, run_script
    if hasattr(file, "BrokenProcessPool"):
        file.BrokenProcessPool = BrokenExecutor


class OnNodes(theirs.ExecutorMixin, theirs.BaseTestCase):
    ctx = ""
    executor_type = staticmethod(ours.executor)

    def get_context(self):
        """Objects that are shared with tasks also belong to the cluster."""
        context = multiprocessing.get_context("spawn")
        context.Queue, context.Semaphore = ours.queue, ours.semaphore
        return context

    def create_event(self):  # since Python 3.14
        return self.manager.Event()


class ExecutorTest(theirs.ProcessPoolExecutorTest, OnNodes):
    def test_saturation(self):
        """The original fails on a private field, and would leave every node blocked."""
        permits = ours.semaphore(0)
        futures = [self.executor.submit(permits.acquire) for _ in range(15 * ours.NODES)]
        assert not any(future.done() for future in futures)
        permits.release(len(futures))
        assert all(future.result() for future in futures)


class WaitTest(theirs.WaitTests, OnNodes):
    pass


class AsCompletedTest(theirs.AsCompletedTests, OnNodes):
    pass


class ShutdownTest(ours.CancelsAfterFirstStart, theirs.ExecutorShutdownTest, OnNodes):
    pass


class DeadlockTest(theirs.ExecutorDeadlockTest, OnNodes):
    pass


class InitializerTest(theirs.InitializerMixin, OnNodes):
    pass


class FailingInitializerTest(theirs.FailingInitializerMixin, OnNodes):
    @contextmanager
    def _assert_logged(self, message):
        """The cause is in the error that the caller receives, not in a log of the worker."""
        yield
        assert message in str(self.executor._submitter.broken)
