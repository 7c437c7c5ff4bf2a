"""A module that another thread is importing is in `sys.modules`, but may still be empty."""

import importlib.util
import sys
from fractions import Fraction

import pytest

from dsm_native._base import threads
from dsm_native._tasks.nodes import launch
from dsm_native._tasks.nodes.invocation import find_main_process


def run_closure(shared):
    value = Fraction(1, 3)
    return shared.submit(lambda: value * 3).result()


CALLS = {
    "gevent.monkey": lambda _: threads.green(),
    "multiprocessing.managers": run_closure,
    "multiprocessing.process": lambda _: find_main_process(),
    "multiprocessing.spawn": lambda _: launch.command(),
}


@pytest.mark.parametrize("module", CALLS)
def test_unfinished_import_changes_no_result(module, shared, monkeypatch):
    expected = CALLS[module](shared)
    spec = importlib.machinery.ModuleSpec(module, None)
    spec._initializing = True
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, module, importlib.util.module_from_spec(spec))
        assert CALLS[module](shared) == expected
