"""Each status of the core maps to an exception with the right base classes."""

from __future__ import annotations

import inspect
import pickle
import queue
import re
import threading
from concurrent.futures import BrokenExecutor

import pytest

import dsm_native as dsm
from dsm_native import exceptions
from dsm_native._native.faults import status_table
from dsm_native.testing import HistoryError, UndecidedError
from dsm_native.testing.invariants import InvariantError

CLASSES = {
    name: value
    for name, value in inspect.getmembers(exceptions)
    if inspect.isclass(value) and value.__module__ == exceptions.__name__
}
# Raised above the core, so no status stands for them.
ABOVE_THE_CORE = {
    "ArgumentTypeError",
    "CodeMismatchError",
    "DSMError",
    "EnumMemberError",
    "EnumModuleError",
    "InitializerError",
    "KeyTypeError",
    "NodeLostError",
    "TaskTimeoutError",
    "WorkerLostError",
    "ConflictError",
    "QueueEmptyError",
    "QueueFullError",
    "WaitTimeoutError",
    *(
        "MessagesLostError",
        "NestingTooDeepError",
        "OutcomeUnknownError",
        "NewerFormatError",
    ),
}


def test_every_status_has_a_class_and_every_class_a_status():
    table = status_table()
    assert table[0] == ("OK", "", "success")
    named = {exception for _, exception, _ in table[1:]}
    assert named <= set(CLASSES)
    assert set(CLASSES) - named <= ABOVE_THE_CORE
    assert len({name for name, _, _ in table}) == len(table)
    assert all(message and not message.endswith(".") for _, _, message in table)


@pytest.mark.parametrize("name", CLASSES)
def test_every_class_is_public_documented_and_named_as_an_error(name):
    found = CLASSES[name]
    assert name.endswith("Error")
    assert issubclass(found, dsm.DSMError)
    assert getattr(dsm, name) is found
    assert (name in dsm.__all__) != found.__doc__.startswith("Never raised")
    assert found.__doc__


@pytest.mark.parametrize(
    ("name", "builtin"),
    [
        ("UsageError", ValueError),
        ("ArgumentTypeError", TypeError),
        ("EnumMemberError", AttributeError),
        ("EnumModuleError", ModuleNotFoundError),
        ("ClosedError", ValueError),
        ("KeyNotFoundError", KeyError),
        ("KeyTypeError", TypeError),
        ("ValueTypeError", TypeError),
        ("CounterOverflowError", OverflowError),
        ("ClockOffsetError", ValueError),
        ("ClockOverflowError", OverflowError),
        ("LockTimeoutError", TimeoutError),
        ("WaitTimeoutError", TimeoutError),
        ("StoreFullError", MemoryError),
        ("ClusterExistsError", FileExistsError),
        ("ClusterNotFoundError", FileNotFoundError),
        ("InitializerError", BrokenExecutor),
        ("SystemCallError", OSError),
        ("NotOwnerError", RuntimeError),
        ("BrokenBarrierError", threading.BrokenBarrierError),
        ("QueueEmptyError", queue.Empty),
        ("QueueFullError", queue.Full),
        ("QueueShutDownError", getattr(queue, "ShutDown", Exception)),
    ],
)
def test_where_python_has_a_fitting_class_ours_derives_from_it(name, builtin):
    assert issubclass(CLASSES[name], builtin)


@pytest.mark.parametrize("name", CLASSES)
def test_exceptions_can_be_sent_between_processes(name):
    error = CLASSES[name]("the message")
    error.__notes__ = ["a note"]
    back = pickle.loads(pickle.dumps(error))
    assert type(back) is type(error)
    assert back.args == error.args
    conflict = pickle.loads(pickle.dumps(exceptions.VersionConflictError("moved on", 7)))
    assert (str(conflict), conflict.version) == ("moved on", 7)


@pytest.mark.parametrize(
    ("error", "builtin"),
    [
        (HistoryError("a law is broken"), ValueError),
        (UndecidedError("too many orders"), RuntimeError),
        (InvariantError("two leaders"), AssertionError),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else value.__name__,
)
def test_checkers_raise_errors_of_the_same_family(error, builtin):
    assert isinstance(error, dsm.DSMError)
    assert isinstance(error, builtin)
    back = pickle.loads(pickle.dumps(error))
    assert type(back) is type(error)
    assert (str(back), vars(back)) == (str(error), vars(error))


def test_all_is_sorted_and_complete():
    assert dsm.__all__ == sorted(dsm.__all__)
    public = {name for name in dir(dsm) if not name.startswith("_")}
    # The names that are exported outside `__all__` are imported as `name as name`.
    public -= set(re.findall(r"import ([A-Z]\w+) as \1\b", inspect.getsource(dsm)))
    modules = {name for name in public if inspect.ismodule(getattr(dsm, name))}
    modules -= {"stores"}  # the one module that is part of the public face
    # `open` is for dsm.open(...): `from dsm_native import *` leaves Python's own alone.
    assert public - modules - {"annotations", "open", "zeros"} == set(dsm.__all__)


@pytest.mark.parametrize("arguments", [("shop",), (2, "shop")])
def test_a_name_in_the_place_of_a_count_suggests_the_keyword(arguments):
    with pytest.raises(dsm.UsageError, match=r"must be an int.*Cluster\(name='shop'\)"):
        dsm.Cluster(*arguments)


def test_digits_in_the_place_of_a_count_are_not_taken_for_a_name():
    with pytest.raises(dsm.UsageError, match="nodes must be an int from 1 to 63, not '4'$"):
        dsm.Cluster("4")
