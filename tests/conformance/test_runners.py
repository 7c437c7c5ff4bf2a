"""The rules that hold for every way to run a call. runner_kinds.py lists those ways."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import threading
import traceback
from concurrent import futures
from importlib.util import find_spec

import numpy as np
import psutil
import pytest
import runner_calls as calls
from dask_hosts import remove_dask_noise
from processes import TIMEOUT_S, await_exit, await_removal, environment, eventually, fresh_name
from runner_kinds import RUNNERS, find_runners, open_runner

import dsm_native as dsm

REPLACEMENTS = 10  # more than the failed starts after which a worker is abandoned


def runners_with(*features, crashes=False):
    """Run a test on the kinds that have all of these features. A crash breaks mp's executor."""
    names = [one for one in find_runners(*features) if find_spec(RUNNERS[one].package)]
    names = [one for one in names if not (crashes and one == "mp_executor")]
    return pytest.mark.parametrize("runner", names)


@pytest.fixture(scope="module")
def open_shared():
    """Opens each kind once with its default settings, because starting workers is slow."""
    prefix, runners = fresh_name() + ".", {}

    def open_once(runner):
        if runner not in runners:
            runners[runner] = stack.enter_context(open_runner(runner, prefix + runner))
        return runners[runner]

    with contextlib.ExitStack() as stack:
        yield open_once
    await_removal(prefix)


@pytest.fixture
def submit(open_shared, runner):
    if runner in find_runners("children"):  # no test may leave those behind
        with open_runner(runner, None) as opened:
            yield opened
    else:
        yield open_shared(runner)


@pytest.fixture
def log(tmp_path):
    """A file outside the store, in which calls record their starts."""
    yield tmp_path / "starts"
    (tmp_path / "starts").unlink(missing_ok=True)


def await_starts(log, count):
    eventually(lambda: len(calls.read_starts(log)) == count, f"{count} calls start")


# ---- results and errors --------------------------------------------------------------------------


@runners_with()
def test_call_runs_in_another_process_with_its_arguments(submit):
    large = os.urandom(300_000)
    assert submit(os.getpid).result(TIMEOUT_S) != os.getpid()
    assert submit(calls.echo, 1, large, key=[2]).result(TIMEOUT_S) == ((1, large), {"key": [2]})


@runners_with()
def test_exception_keeps_its_type_arguments_and_traceback(submit):
    with pytest.raises(calls.RefusedError) as raised:
        submit(calls.refuse, "order", 7).result(TIMEOUT_S)
    assert raised.value.args == ("order", 7)
    assert "in refuse" in "".join(traceback.format_exception(raised.value))


@runners_with()
def test_unpicklable_argument_or_result_fails_only_its_call(submit):
    with pytest.raises((TypeError, pickle.PicklingError), match="pickle"):
        submit(calls.echo, threading.Lock()).result(TIMEOUT_S)
    with pytest.raises(Exception, match="pickle.*lock"):
        submit(calls.create_lock).result(TIMEOUT_S)
    assert submit(abs, -1).result(TIMEOUT_S) == 1


@runners_with()
def test_each_call_gets_its_own_copy_of_a_callable(submit):
    assert [submit([1, 2, 3].pop).result(TIMEOUT_S) for _ in range(3)] == [3, 3, 3]


# ---- futures -------------------------------------------------------------------------------------


@runners_with("futures")
def test_future_argument_passes_on_its_result_or_exception(submit, log):
    first = submit(calls.block, log)
    second, failing = submit(calls.echo, first, key=first), submit(calls.refuse, first)
    dependent = submit(calls.record_start, failing)
    await_starts(log, 1)
    log.unlink()
    assert second.result(TIMEOUT_S) == (("released",), {"key": "released"})
    assert repr(dependent.exception(TIMEOUT_S)) == "RefusedError('released')"


@runners_with("futures")
def test_future_supports_timeouts_callbacks_and_wait(submit, log):
    future, called = submit(calls.block, log), []
    future.add_done_callback(called.append)
    await_starts(log, 1)
    eventually(future.running, "the future is running")
    with pytest.raises(TimeoutError):
        future.result(0.01)
    log.unlink()
    assert futures.wait([future], TIMEOUT_S).done == {future}
    eventually(lambda: called == [future], "the callback runs")


@runners_with("futures")
def test_cancelled_call_and_its_dependent_never_start(submit, runner, log):
    running = [submit(calls.block, log) for _ in range(RUNNERS[runner].workers)]
    await_starts(log, len(running))
    queued = submit(calls.record_start, log)
    dependent = submit(calls.echo, queued)
    assert queued.cancel()
    assert not running[0].cancel()
    log.unlink()
    with pytest.raises(futures.CancelledError):
        dependent.result(TIMEOUT_S)
    assert submit(calls.echo, *running).result(TIMEOUT_S)[0] == ("released",) * len(running)
    assert not log.exists()


@runners_with("interrupts")
def test_interrupted_call_yields_no_result_and_spares_the_next(submit, log):
    future = submit(calls.swallow_interrupt, log)
    await_starts(log, 1)
    following = submit(abs, -1)
    assert future.interrupt()
    with pytest.raises(futures.CancelledError):
        future.result(TIMEOUT_S)
    assert following.result(TIMEOUT_S) == 1
    assert len(calls.read_starts(log)) == 1


# ---- lost and replaced workers -------------------------------------------------------------------


@pytest.mark.sampled(4)
@runners_with(crashes=True)
def test_crashing_call_starts_once_and_spares_the_next(submit, log):
    crashing, following = submit(calls.crash, log, -signal.SIGKILL), submit(abs, -1)
    with pytest.raises(dsm.WorkerLostError):
        crashing.result(TIMEOUT_S)
    assert following.result(TIMEOUT_S) == 1
    assert len(calls.read_starts(log)) == 1


@pytest.mark.sampled(2)
@runners_with("retries")
def test_call_with_a_retry_starts_twice(runner, name, log):
    with open_runner(runner, name, retries=1) as submit, pytest.raises(dsm.WorkerLostError):
        submit(calls.crash, log, 3).result(TIMEOUT_S)
    assert len(calls.read_starts(log)) == 2


@pytest.mark.sampled(2)
@runners_with(crashes=True)
def test_initializer_runs_once_in_a_replacement(runner, name, log):
    with open_runner(runner, name, initializer=calls.initialize, initargs=(5,)) as submit:
        with pytest.raises(dsm.WorkerLostError):
            submit(calls.crash, log, 3).result(TIMEOUT_S)
        assert submit(calls.read_state).result(TIMEOUT_S) == [5]


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("status", "cause"), [(-signal.SIGSEGV, "SIGSEGV"), (3, "status 3")])
@runners_with(crashes=True)
def test_lost_call_names_the_cause(submit, log, status, cause):
    with pytest.raises(dsm.WorkerLostError, match=cause):
        submit(calls.crash, log, status).result(TIMEOUT_S)


@pytest.mark.sampled(1)
@runners_with(crashes=True)
def test_repeated_crashes_use_up_no_budget(submit, runner, log):
    while len(calls.read_starts(log)) < REPLACEMENTS * RUNNERS[runner].workers:
        with pytest.raises(dsm.WorkerLostError, match="SIGKILL"):
            submit(calls.crash, log, -signal.SIGKILL).result(3 * TIMEOUT_S)  # a start per retry
    assert submit(abs, -1).result(TIMEOUT_S) == 1


@pytest.mark.sampled(1)
@runners_with("timeouts")
def test_repeated_timeouts_use_up_no_budget(runner, name, log):
    with open_runner(runner, name, task_timeout=0.05) as submit:
        for late in [submit(calls.block, log) for _ in range(REPLACEMENTS // 2)]:
            with pytest.raises(dsm.TaskTimeoutError):
                late.result(3 * TIMEOUT_S)


@pytest.mark.sampled(2)
@runners_with("recycling")
def test_recycling_gives_each_call_a_new_process(runner, name):
    with open_runner(runner, name, max_tasks_per_child=1) as submit:
        pending = [submit(os.getpid) for _ in range(REPLACEMENTS)]
        assert len({one.result(3 * TIMEOUT_S) for one in pending}) == REPLACEMENTS


@pytest.mark.sampled(5)
@pytest.mark.parametrize("options", [{}, {"process_group": 0, "env": {}}], ids=["plain", "stray"])
@runners_with("subprocesses")
def test_subprocess_ends_with_its_worker_unless_it_has_a_session(runner, name, options):
    with open_runner(runner, name) as submit:
        _, survivor = submit(calls.start_program, start_new_session=True).result(TIMEOUT_S)
        worker, program = submit(calls.start_program, **options).result(TIMEOUT_S)
        os.kill(worker, signal.SIGKILL)
        await_exit(worker, program)
        _, program = submit(calls.start_program, **options).result(TIMEOUT_S)
    await_exit(program)
    assert psutil.Process(survivor).status() != psutil.STATUS_ZOMBIE
    os.kill(survivor, signal.SIGKILL)


@pytest.mark.sampled(2)
@runners_with("subprocesses")
def test_filter_finishes_its_output_after_the_runner_has_closed(runner, name, tmp_path):
    with open_runner(runner, name) as submit:
        program = submit(calls.start_filter, tmp_path / "rows").result(TIMEOUT_S)
    await_exit(program)
    assert (tmp_path / "rows").read_text() == "row\n"


# ---- shared arrays -------------------------------------------------------------------------------


@runners_with()
def test_shared_arrays_and_tables_are_passed_by_reference_or_refused(submit, runner):
    large, small = dsm.zeros((3, 10_000)), dsm.zeros(4)
    constant, table = np.broadcast_to(small, 4), dsm.HashTable(str)
    if runner not in find_runners("references"):
        with pytest.raises(dsm.UsageError, match="writes would be lost"):
            submit(calls.add_to_all, 0, nested=[{"array": small[1:]}])
        assert submit(len, constant).result(TIMEOUT_S) == 4
        with pytest.raises(dsm.UsageError, match="read-only"):
            submit(table.add, ["a"]).result(TIMEOUT_S)
        return
    submit(table.add, ["a"]).result(TIMEOUT_S)
    submit(dsm.HashTable.add, table, [str(number) for number in range(5000)]).result(TIMEOUT_S)
    assert (len(table), table["a"]) == (5001, 1)
    submit(calls.add_to_all, large[0]).result(TIMEOUT_S).fill(9)  # a result is a copy
    submit(calls.add_to_all, large[:2], nested=[{"array": small[::-2]}]).result(TIMEOUT_S)
    assert (large.mean(1).tolist(), small.tolist()) == ([2, 1, 0], [0, 1, 0, 1])
    with pytest.raises(ValueError, match="read-only"):
        submit(calls.add_to_all, constant).result(TIMEOUT_S)


@runners_with("references")
def test_queued_call_keeps_its_shared_array_alive(submit, runner):
    flag = dsm.zeros(1)
    busy = [submit(calls.wait_for_flag, flag) for _ in range(RUNNERS[runner].workers)]
    queued = submit(np.sum, dsm.share(np.ones(100_000)))
    flag[0] = 1
    assert [one.result(TIMEOUT_S) for one in (*busy, queued)][-1] == 100_000


@pytest.mark.sampled(2)
@runners_with("references", crashes=True)
def test_initializer_of_a_replacement_gets_the_shared_array(runner, name, log):
    array = dsm.zeros(1)
    with open_runner(runner, name, initializer=calls.initialize, initargs=(array,)) as submit:
        with pytest.raises(dsm.WorkerLostError):
            submit(calls.crash, log, 3).result(TIMEOUT_S)
        for array[0] in 1, 2:
            assert submit(calls.read_state).result(TIMEOUT_S)[0][0] == array[0]


# ---- scripts -------------------------------------------------------------------------------------

SCRIPT = """
import os, sys
from runner_kinds import find_runners, open_runner
from dsm_native import zeros

FACTOR = 2
OUT = zeros(1)

def count():
    OUT[0] += 1

class Amount(int):
    pass

def scale(number):
    print("scaling", number, flush=True)
    print("warning", number, file=sys.stderr, flush=True)
    os.system("echo program")
    return Amount(FACTOR * number)

if __name__ == "__main__":
    with open_runner(*sys.argv[1:]) as submit:
        result = submit(scale, 3).result(60)
        assert (type(result), result) == (Amount, 6)
        if sys.argv[1] in find_runners("shipping"):
            FACTOR = 5
            assert submit(lambda: FACTOR).result(60) == 5
        if sys.argv[1] in find_runners("shipping", "references"):
            for OUT in OUT, zeros(1), zeros(100_000):
                submit(count).result(60)
                submit(count).result(60)
                assert OUT[0] == 2
"""


@pytest.mark.sampled(3)
@runners_with()
def test_script_shares_its_globals_and_receives_the_output(runner, name, tmp_path):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    variables = environment()
    variables["PYTHONPATH"] += os.pathsep + os.path.dirname(__file__)
    words = [sys.executable, script, runner, name]
    ended = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=100)
    assert (remove_dask_noise(ended.stderr), ended.stdout, ended.returncode) == (
        "warning 3\n",
        "scaling 3\nprogram\n",
        0,
    )
