"""User code that waits, raises or exits in an unusual place affects only its own call."""

from __future__ import annotations

import linecache
import sys
from concurrent import futures

import pytest
from processes import eventually, run

import dsm_native as dsm
from dsm_native._tasks.shipping.import_guard import being_imported

HANDLER = """
import dsm_native as dsm, os, signal, sys, threading, time
from concurrent import futures

def by_thread(ask):
    thread = threading.Thread(target=lambda: told.append(ask()))
    thread.start()
    thread.join()
    return told.pop()

told = []
with dsm.Cluster(nodes=2) as cluster, cluster.executor() as pool:
    asks = [
        lambda: pool.submit(abs, -1).result(10),
        lambda: cluster.map(abs, [-1])[0],
        lambda: [future.result() for future in futures.as_completed([pool.submit(abs, -1)])][0],
        lambda: by_thread(lambda: pool.submit(abs, -1).result(10)),
        lambda: by_thread(lambda: len(futures.wait([pool.submit(abs, -1)], 10).done)),
    ]
    seen = []
    def handle(*_):
        seen.append(asks[len(seen) % len(asks)]())
    signal.signal(signal.SIGUSR1, handle)
    for work in [
        lambda: list(pool.map(time.sleep, [0.02] * 10)),
        lambda: cluster.map(abs, range(2000)),
        lambda: pool.submit(time.sleep, 0.2).result(),
        lambda: futures.wait([pool.submit(time.sleep, 0.02) for _ in range(10)]),
    ]:
        for _ in range(10):
            before = len(seen)
            threading.Timer(0.02, os.kill, (os.getpid(), signal.SIGUSR1)).start()
            while len(seen) == before:
                work()
print(set(seen), len(seen))
"""


FIRST = """
import dsm_native as dsm, signal, sys
class Finder:
    def find_spec(name, *_):
        if name == "dsm_native._tasks.scheduling.scheduler":
            signal.raise_signal(signal.SIGUSR1)
signal.signal(signal.SIGUSR1, lambda *_: print(cluster.submit(abs, -1).result(20)))
cluster = dsm.attach(sys.argv[1])
sys.meta_path.insert(0, Finder)
print(cluster.submit(abs, -1).result(20))
"""


def test_a_handler_may_submit_while_the_first_task_is_submitted():
    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        said = run(FIRST, cluster.name)
    assert said.stdout.split() == ["1", "1"], said.stderr


def test_a_signals_handler_may_wait_for_tasks():
    result = run(HANDLER)
    assert (result.stdout, result.stderr, result.returncode) == ("{1} 40\n", "", 0)


here: list[str] = []


class Unpickles:
    """A task's result that calls a function when it is unpickled."""

    def __init__(self, call, *arguments):
        self.call, self.arguments = call, arguments

    def __reduce__(self):
        return self.call, self.arguments


def throw(kind):
    raise kind("on the way")


def overflow():
    return overflow()


class ExitsWhenUnpickledError(Exception):
    """Cannot be unpickled where `here` is not empty."""

    def __reduce__(self):
        return exit_in_caller, ()


def exit_in_caller():
    if here:
        sys.exit("usage: tool FILE")
    return ExitsWhenUnpickledError()


def raise_unloadable():
    raise ExitsWhenUnpickledError


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, MemoryError, GeneratorExit])
def test_unpickling_error_of_a_result_is_raised_in_the_caller(shared, kind):
    with shared.executor() as pool:
        asked = pool.submit(Unpickles, throw, kind)
        other = pool.submit(abs, -1)
        assert other.result(20) == 1
        for _ in range(2):
            with pytest.raises(kind):
                asked.result(20)
        with pytest.raises(kind):
            shared.map(lambda _: Unpickles(throw, kind), range(3))
        assert shared.map(abs, [-1]) == [1]


def test_outcome_is_the_same_through_every_accessor(shared, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "here", ["the test"])
    with shared.executor() as pool:
        deep = pool.submit(Unpickles, overflow)
        assert isinstance(deep.exception(20), RecursionError)
        left = pool.submit(raise_unloadable)
        assert isinstance(left.exception(20), SystemExit)
        done, _ = futures.wait([deep, left], return_when=futures.FIRST_EXCEPTION)
        assert done == {deep, left}
        one = pool.submit(lambda: [1])
        assert one.result(20) is one.result(20)


def test_an_unpickling_and_a_progress_callback_may_wait_for_tasks(shared):
    def ask():
        return shared.submit(abs, -5).result(20)

    told = []
    dsm.ask_here = ask
    try:
        with shared.executor() as pool:
            result = pool.submit(lambda: Unpickles(eval, "__import__('dsm_native').ask_here()"))
            assert result.result(20) == 5
        shared.map(abs, range(3), progress=lambda _: told.append(ask()))
    finally:
        del dsm.ask_here
    assert told == [5] * 3


def test_callbacks_may_wait_and_exit_and_run_before_the_executor_ends(shared, monkeypatch):
    told, complaints = [], []
    monkeypatch.setattr(sys, "unraisablehook", lambda text: complaints.append(text.exc_type))
    with shared.executor() as pool:

        def wait_for_others(_):
            told.append(len(futures.wait([shared.submit(abs, -1)], timeout=20).done))

        go = shared.event("callbacks are added")
        future = pool.submit(go.wait)
        for call in (lambda _: sys.exit(1), wait_for_others, lambda done: told.append(done)):
            future.add_done_callback(call)
        go.set()
        assert future.result(20) is True
        eventually(lambda: future in told, "all have run")  # a done future calls back at once
        for _ in range(20):
            pool.submit(abs, -1).add_done_callback(lambda done: told.append(done.result()))
    assert told == [1, future, *[1] * 20]
    assert complaints == [SystemExit]


def test_eval_in_a_function_is_no_import_of_its_module():
    assert eval("being_imported()", globals(), {"being_imported": being_imported}) == []


def test_a_finalizer_may_wait_for_tasks(shared):
    told = []

    class Last:
        def __del__(self):
            told.append(shared.submit(abs, -3).result(20))

    with shared.executor() as pool:
        results = pool.map(abs, range(50))
        next(results)
        for _ in range(20):
            future = pool.submit(abs, -1)
            future.keeps = Last()
            del future
            assert pool.submit(abs, -1).result(20) == 1
        assert list(results) == list(range(1, 50))
    eventually(lambda: told == [3] * 20, "each has been called, by whichever thread had it last")


def test_results_can_be_read_after_the_cluster_has_ended():
    with dsm.Cluster(nodes=2) as cluster:
        asked = [cluster.submit(bytes, 100_000), cluster.submit(lambda: {"a": 1})]
        futures.wait(asked, timeout=20)
    assert [future.result() for future in asked] == [bytes(100_000), {"a": 1}]


def fails(_):
    return inner()


def inner():
    raise LookupError("here")


@pytest.mark.parametrize("way", ["submit", "map", "Pool"])
def test_traceback_starts_with_the_users_function_and_shows_its_lines(shared, way):
    calls = {
        "submit": lambda: shared.submit(fails, 1).result(),
        "map": lambda: shared.map(fails, [1]),
        "Pool": lambda: dsm.Pool(cluster=shared).map(fails, [1]),
    }
    with pytest.raises(LookupError, match="here") as caught:
        calls[way]()
    first, *lines = str(caught.value.__cause__).strip().splitlines()[2:]
    assert first.endswith(", in fails")
    assert lines[0] == "    return inner()"


def test_lines_of_a_cell_are_known_where_it_was_run(shared):
    """A notebook's cell has no source file, on the node or anywhere else."""
    source = "def divide(n):\n    return 1 / n\n"
    cell = {"__name__": "__main__"}
    exec(compile(source, "<cell 7>", "exec"), cell)
    linecache.cache["<cell 7>"] = len(source), None, source.splitlines(True), "<cell 7>"
    with pytest.raises(ZeroDivisionError) as caught:
        shared.submit(cell["divide"], 0).result()
    told = 'File "<cell 7>", line 2, in divide\n    return 1 / n\n'
    assert told in str(caught.value.__cause__)


@pytest.mark.parametrize("module", ["builtins", "cloudpickle.cloudpickle"])
def test_a_definition_that_only_claims_a_module_of_the_pickler_is_sent_by_value(shared, module):
    """A class gets the module "builtins" from an `exec` whose globals have no name."""
    source = "class range:\n    size = 3\ndef dumps(kind, other):\n    return kind.size, other\n"
    names = {"__name__": module}
    exec(source, names)
    assert shared.submit(names["dumps"], names["range"], type(None)).result() == (3, type(None))


def test_a_waiting_thread_wakes_if_the_collector_takes_its_result(shared, monkeypatch):
    shared.submit(abs, -1).result()
    pump = shared._get_scheduler()._result_pump
    wakeup, gate, woken = pump._wakeup, shared.event("collector first"), []

    class LateListener:
        def __getattr__(self, name):
            return getattr(wakeup, name)

        def listen_first(self, handle, changes, _slices, channels):
            gate.set()
            eventually(future.done, "the collector has delivered the result")
            woken.append(wakeup.listen_first(handle, changes, 600, channels))

    monkeypatch.setattr(pump, "_wakeup", LateListener())
    future = shared.submit(type(gate).wait, gate)
    assert future.result() is True
    assert woken == [True]


def test_first_tasks_import_nothing_that_a_handler_could_find_half_done():
    result = run("""
import sys, dsm_native as dsm
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    before = set(sys.modules)
    cluster.submit(abs, -1).result(), cluster.map(abs, [1])
    print(*set(sys.modules) - before)
""")
    assert (result.stdout, result.stderr) == ("\n", "")
