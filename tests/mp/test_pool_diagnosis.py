"""The pools of `dsm_native.mp` explain deaths, hangs and where their time goes."""

import os
import signal
import time
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing.pool import MaybeEncodingError
from pathlib import Path

import numpy as np
import pool_calls as calls
import pytest
import troubled_calls as troubled
from processes import TIMEOUT_S, eventually, run, stop

import dsm_native as dsm
from dsm_native import mp
from dsm_native.mp._arguments import format_arguments

FORK = mp.get_context("fork")
KINDS = pytest.mark.parametrize("create", [FORK.Pool, FORK.ProcessPoolExecutor])


@KINDS
def test_retry_is_logged_with_its_signal_function_and_items(create, tmp_path, caplog):
    with create(2, retries=1) as pool:
        list(pool.map(partial(calls.log_and_die_once, tmp_path / "log"), range(9), chunksize=3))
    [message] = caplog.messages
    assert "log_and_die_once on item 4: it was ended by SIGKILL" in message
    assert "items 3 to 5 runs again" in message
    report = pool.report()
    assert (report.calls, report.chunks, report.deaths, report.retries) == (11, 3, 1, 1)


def test_many_deaths_are_summed_up(caplog, monkeypatch):
    monkeypatch.setattr("dsm_native.mp._deaths.PERIOD_SECONDS", 1000)
    with FORK.Pool(1) as pool:
        pool.map(os._exit, [3] * 16, return_exceptions=True)
    assert len(caplog.messages) == 11
    assert "6 more workers died" in caplog.messages[-1]


def test_error_from_unpickling_says_so():
    with FORK.Pool(1) as pool:
        for call in (troubled.Truncated, []), (id, [troubled.Truncated()]):
            with pytest.raises(EOFError, match=r"could not unpickle.*sender of a tensor"):
                pool.apply(*call)


def test_retirement_and_termination_are_no_deaths(caplog):
    with FORK.Pool(2, maxtasksperchild=1) as pool:
        pool.map(abs, range(6), 1)
        pool.apply_async(time.sleep, [1000])
    assert (caplog.messages, pool.report().deaths) == ([], 0)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_crash_names_the_item_and_shows_the_stack(method):
    with mp.get_context(method).Pool(1) as pool:
        with pytest.raises(dsm.WorkerLostError, match=r"SIGSEGV.*at_seven on item 7") as caught:
            pool.map(troubled.crash_at_seven, range(10), 5)
        assert "ctypes.string_at(0)" in str(caught.value)
        assert "_bootstrap" not in str(caught.value)


def test_crash_of_several_threads_at_once_shows_the_stack():
    with mp.get_context("spawn").Pool(1) as pool:
        for _ in range(3):
            with pytest.raises(dsm.WorkerLostError, match="in crash_in_four_threads"):
                pool.apply(troubled.crash_in_four_threads)


@pytest.mark.sampled(1)
@KINDS
def test_timeout_names_the_item_and_shows_the_stack(create, monkeypatch):
    monkeypatch.setattr("dsm_native.mp._supervisor.ANSWER_SECONDS", TIMEOUT_S)
    expected = r"(?s)hang_at_seven on item 2\n.*sum\(range"
    with (
        create(1, task_timeout=2.5) as pool,
        pytest.raises(dsm.TaskTimeoutError, match=expected),
    ):
        list(pool.map(troubled.hang_at_seven, [5, 6, 7, 8], chunksize=4))


def test_stacks_show_a_worker_in_compiled_code_and_survive_a_stopped_one(monkeypatch):
    with FORK.Pool(1) as pool:
        pid = pool.apply(os.getpid)
        pool.map_async(troubled.hang_at_seven, range(10), 5)
        eventually(lambda: "sum(range(" in pool.stacks(), "the stack shows the line")
        assert pool.stacks().startswith(f"worker {pid}: running hang_at_seven on item 7, ")
        stop(pid)
        monkeypatch.setattr("dsm_native.mp._stacks.ANSWER_SECONDS", 0.01)
        assert "no stack" in pool.stacks()
        os.kill(pid, signal.SIGCONT)
    assert pool.stacks() == "no worker is running"


def test_stacks_work_in_a_handler_and_leave_the_programs_handlers_in_effect():
    ended = run("""
import faulthandler, os, resource, signal, dsm_native.mp as mp, dsm_native.mp._stacks
mp._stacks.ANSWER_SECONDS = 100
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
reader, writer = os.pipe()
def prepare():
    faulthandler.enable()
    signal.signal(signal.SIGURG, lambda *_: print("own handler", flush=True))
def work():
    os.kill(os.getppid(), signal.SIGUSR1)
    os.read(reader, 1)
    signal.raise_signal(signal.SIGURG)
    os.abort()
def show(*_):
    print("in work" in pool.stacks(), flush=True)
    os.write(writer, b"!")
signal.signal(signal.SIGUSR1, show)
with mp.get_context("fork").Pool(1, prepare) as pool:
    try:
        pool.apply(work)
    except Exception as error:
        print("in work" in str(error))
""")
    assert ended.stdout == "True\nown handler\nTrue\n", ended.stderr
    assert ended.stderr.count("Fatal Python error") == 1
    assert "ended by SIGABRT. The call fails" in ended.stderr


@KINDS
def test_report_measures_bytes_and_times_and_stays_after_the_end(create):
    with create(1, initializer=time.sleep, initargs=[0.03]) as pool:
        assert "none has finished" in str(pool.report())
        list(pool.map(len, [bytes(100_000)]))
        longest = pool.report().slowest.seconds + 0.05
        list(pool.map(time.sleep, [0, longest], chunksize=2))
    report = pool.report()
    assert report == pool.report()
    assert report.bytes_received < 1000 < 100_000 < report.bytes_sent < 101_000
    assert (report.slowest.function, report.slowest.items) == ("sleep", range(2))
    [worker] = report.workers
    assert worker.running >= report.slowest.seconds >= longest
    assert worker.starting >= 0.03
    assert "slowest chunk: sleep on items 0 to 1" in str(report)


@KINDS
def test_stacks_show_the_number_and_arguments_of_a_single_call(create):
    gate = FORK.Event()
    with create(1, initializer=troubled.set_gate, initargs=[gate]) as pool:
        submit = getattr(pool, "submit", lambda f, *args, **named: pool.apply_async(f, args, named))
        submit(int)
        list(pool.map(abs, [1, 2]))
        submit(partial(troubled.wait_at_gate, 7), "a\n%s{0}", troubled.Unprintable(), rows=[1.5])
        try:
            eventually(lambda: "running wait_at_gate for" in pool.stacks(), "the call has started")
            line = pool.stacks().splitlines()[1]
        finally:
            gate.set()
    assert line == r"  Call 1: wait_at_gate(7, 'a\n%s{0}', <Unprintable>, rows=[1.5])"


def test_arguments_are_shortened_to_one_line():
    cycle = [0]
    cycle.append(cycle)
    examples = {
        "(1,), {'a': None}, [0, [0, <list>]]": [(1,), {"a": None}, cycle],
        "PosixPath('in/a.csv'), 3, <ndarray of shape (2,)>": [
            Path("in/a.csv"),
            np.int8(3),
            np.ones(2),
        ],
        f"b'{'x' * 120}'..., <int>": [b"x" * 10**6, 10**5000],
        "0, 1, 2, 3, 4, 5, 6, 7, ...": list(range(10**5)),
        "*<list_iterator>": iter([1]),
    }
    for text, args in examples.items():
        assert format_arguments(print, args, None) == text
    assert format_arguments(print, (), {"a\n": 1}) == r"a\n=1"
    assert len(format_arguments(print, [["x" * 200] * 9] * 9, None)) < 700


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_report_counts_the_cpu_time_of_running_and_replaced_workers(method):
    with mp.get_context(method).Pool(1, maxtasksperchild=1) as pool:
        first = pool.apply(troubled.compute, [0.1])
        assert pool.report().workers[0].cpu >= first
        pool.apply_async(troubled.hang_at_seven, [7])
        eventually(lambda: pool.report().workers[0].cpu > first + 0.2, "the running call counts")
    assert pool.report().workers[0].cpu > first + 0.2
    assert str(pool.report()).splitlines()[2].endswith("CPU")


def test_sleeping_call_takes_no_cpu_time():
    with FORK.Pool(1) as pool:
        pool.apply(int)
        [before] = pool.report().workers
        pool.apply(time.sleep, [0.3])
        [after] = pool.report().workers
    assert after.cpu - before.cpu < (after.running - before.running) / 2


@KINDS
def test_worker_without_descriptors_explains_that_and_recovers(create):
    expected = r"(?s)has run out of file descriptors.*numpy arrays.*ulimit -n"
    with create(1, initializer=troubled.leave_descriptors, initargs=[40]) as pool:
        for _ in range(3):
            with pytest.raises((OSError, MaybeEncodingError), match=expected):
                list(pool.map(troubled.share_descriptors, [100]))
        assert list(pool.map(troubled.share_descriptors, [20])) == [[None] * 20]
    assert pool.report().deaths == 0


@pytest.mark.parametrize(
    ("create", "kind"), [(FORK.Pool, EOFError), (FORK.ProcessPoolExecutor, BrokenProcessPool)]
)
def test_failed_transfer_of_a_descriptor_names_its_cause_in_the_message(create, kind):
    with create(1) as pool, pytest.raises(kind) as caught:
        list(pool.map(troubled.UnsendableDescriptor, [0]))
    assert "its sender has run out of file descriptors" in str(caught.value)


def test_program_that_retains_too_many_descriptors_gets_an_explanation():
    ended = run("""
import os, resource, dsm_native.mp as mp
from multiprocessing import reduction
class Held:
    def __reduce__(self):
        return getattr(reduction.DupFd(2), "detach"), ()
def create(_):
    return Held()
with mp.get_context("fork").Pool(1) as pool:
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    try:
        pool.map(create, range(80), 1)
    except EOFError as error:
        print(isinstance(error, RuntimeError), f"process {os.getpid()} has run out" in str(error))
""")
    assert ended.stdout == "True True\n", ended.stderr


def test_worker_does_not_hoard_the_descriptors_of_unread_results():
    with FORK.Pool(1, troubled.leave_descriptors, [700]) as pool:
        pool.apply_async(int, callback=lambda _: time.sleep(0.3))  # the worker can run ahead
        assert pool.map(troubled.share_descriptors, [10] * 80, 1) == [[None] * 10] * 80


def test_argument_of_an_unhashable_class_is_shown_as_its_type():
    kind = type("Comparable", (type,), {"__eq__": lambda left, right: left is right})("Row", (), {})
    assert format_arguments(print, (kind(),), None) == "<Row>"
