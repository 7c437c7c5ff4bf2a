"""A batched method of an actor serves its waiting calls together."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
from concurrent import futures

import numpy as np
import pytest
from journal import Journal
from processes import eventually, started

import dsm_native as dsm
from dsm_native._tasks.residents.actor_backlog import CALLS_MAX

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def journal(one):
    return one.actor(Journal, restart=True)


@pytest.fixture
def queue_up(one, journal, request):
    """Return a function that sends calls while the actor is busy, and waits for them."""

    def send(*calls):
        label = f"{request.node.name} {os.urandom(4).hex()}"
        journal.take()
        journal.hold(label)
        sent = [call() for call in calls]
        one[label] = True
        assert not futures.wait(sent, TIMEOUT_S).not_done
        return sent

    return send


def scale(journal, *values):
    return [lambda value=value: journal.scale(value) for value in values]


def test_consecutive_calls_form_batches_of_at_most_the_size(journal, queue_up):
    calls = [*scale(journal, *range(6)), lambda: journal.add("other"), *scale(journal, 6, 7)]
    sent = queue_up(*calls)
    assert [one.result() for one in sent] == [0, 2, 4, 6, 8, 10, 3, 12, 14]
    assert journal.take().result() == [[0, 1, 2, 3], [4, 5], "other", [6, 7]]
    assert journal.scale(5).result(TIMEOUT_S) == 10


def test_each_parameter_gets_a_list_and_a_wrong_call_fails_alone(journal, queue_up):
    first, wrong, second, third = queue_up(
        lambda: journal.scale(1, 3),
        lambda: journal.scale(1, colour=2),
        lambda: journal.scale(factors=5, values=2),
        lambda: journal.scale(3, offsets=100),
    )
    assert [one.result() for one in (first, second, third)] == [3, 10, 106]
    assert isinstance(wrong.exception(), TypeError)
    assert journal.take().result() == [[1, 2, 3]]


def test_exception_fails_its_batch_and_one_among_the_results_fails_its_call(journal, queue_up):
    sent = queue_up(*scale(journal, 1, None, 2, 3, 4, -1, 5))
    assert [type(one.exception()) for one in sent[:4]] == [TypeError] * 4
    assert (sent[4].result(), sent[6].result()) == (8, 10)
    with pytest.raises(ValueError, match="negative"):
        sent[5].result()


def test_cancelled_call_is_left_out_of_its_batch(journal, queue_up):
    def cancel():
        assert (future := journal.scale(2)).cancel()
        return future

    sent = queue_up(*scale(journal, 1), *[cancel] * 5, *scale(journal, 3, 4, 5))
    assert (sent[0].result(), sent[-1].result()) == (2, 10)
    assert journal.take().result() == [[1, 3, 4, 5]]


OTHER_CALLER = """
import dsm_native as dsm, pickle, sys
cluster, journal = dsm.attach(sys.argv[1]), pickle.loads(bytes.fromhex(sys.argv[2]))
cluster[sys.argv[3]] = len(calls := eval(sys.argv[4]))
cluster[sys.argv[3]] = [call.exception() or call.result() for call in calls]
"""


@contextlib.contextmanager
def called_by_another(one, journal, calls):
    """Let another process send calls. Yield a function that returns their outcomes."""
    key = os.urandom(4).hex()
    with started(OTHER_CALLER, one.name, pickle.dumps(journal).hex(), key, calls):
        version = one.default.wait(key, newer_than=0, timeout=TIMEOUT_S)[1]
        yield lambda: one.default.wait(key, newer_than=version, timeout=TIMEOUT_S)[0]


def test_batch_passes_other_methods_as_far_as_the_order_of_each_process_allows(one, journal):
    journal.take()
    journal.hold(label := os.urandom(4).hex())
    calls = [journal.scale(1), journal.add("own"), journal.scale(2)]
    theirs = "[journal.scale(3), journal.scale(4), journal.add('other'), journal.scale(5)]"
    with called_by_another(one, journal, theirs) as read_outcomes:
        one[label] = True
        assert read_outcomes() == [6, 8, 4, 10]
    assert [call.result(TIMEOUT_S) for call in calls] == [2, 2, 4]
    assert journal.take().result() == [[1, 3, 4], "own", [2], "other", [5]]


def test_calls_beyond_the_reach_of_a_batch_stay_in_order(journal, queue_up):
    calls = [
        lambda n=n: (journal.scale if n % 2 else journal.add)(n) for n in range(CALLS_MAX + 99)
    ]
    queue_up(*calls)
    assert journal.take().result() == [[n] if n % 2 else n for n in range(len(calls))]


@pytest.mark.parametrize(
    "result",
    [None, [1], [1, 2, 3], "ab", {1: 1, 2: 2}, {1, 2}, ([1, 2], [3, 4]), iter([1, 2]), np.array(1)],
)
def test_result_that_is_no_list_of_the_same_length_fails_the_batch(journal, queue_up, result):
    for future in queue_up(*[lambda: journal.first(result)] * 2):
        with pytest.raises(dsm.UsageError, match="one result for each call"):
            future.result()


def test_coroutine_may_return_an_array_with_a_row_for_each_call(journal, queue_up):
    rows = np.arange(20_000.0).reshape(2, -1)
    sent = queue_up(*[lambda: journal.first(rows)] * 2)
    assert np.array_equal([one.result() for one in sent], rows)


def test_each_thread_gets_its_own_results(journal):
    def call(thread):
        return [journal.scale(thread * 1000 + n).result(TIMEOUT_S) // 2 for n in range(300)]

    with futures.ThreadPoolExecutor(8) as threads:
        for thread, results in enumerate(threads.map(call, range(8))):
            assert results == [thread * 1000 + n for n in range(300)]


@pytest.mark.parametrize("argument", [1, np.ones(100_000)], ids=["small", "large"])
def test_kill_loses_only_the_running_batch(one, journal, argument):
    pid, label = journal.pid().result(), os.urandom(4).hex()
    journal.hold(label)
    batch = [journal.hold_all("never") for _ in range(3)]
    later = [journal.echo(argument), journal.scale(1)]
    one[label] = True
    eventually(lambda: one.default.pop("holding", 0) == 3, "the batch runs")
    assert [future.running() for future in (*batch, *later)] == [True] * 3 + [False] * 2
    assert one.stats()["actors"][0]["queued"] == 2
    os.kill(pid, signal.SIGKILL)
    for future in batch:
        error = future.exception(TIMEOUT_S)
        assert (type(error), error.pid) == (dsm.WorkerLostError, pid)
    assert np.array_equal(later[0].result(TIMEOUT_S)[0][0], argument)
    assert later[1].result(TIMEOUT_S) == 2


def test_class_that_is_sent_by_value_stays_batched(one):
    class Model:
        @dsm.batched(8)
        def __call__(self, values):
            return [(type(values), value) for value in values]

        @dsm.batched(8)
        def tick(self):
            return []

    model = one.actor(Model)
    assert model(5).result(TIMEOUT_S) == (list, 5)
    with pytest.raises(dsm.UsageError, match="needs a parameter"):
        model.tick().result(TIMEOUT_S)
    one.stop_actor(model)


@pytest.mark.parametrize(
    ("decorate", "message"),
    [
        (lambda: dsm.batched(0), "max_size"),
        (lambda: dsm.batched(lambda self, rows: rows), "without a size"),
        (lambda: dsm.batched(2)(lambda self, *rows: rows), "name each parameter"),
        (lambda: dsm.batched(2)(Journal), "no function"),
    ],
)
def test_wrong_use_of_the_decorator_is_refused(decorate, message):
    with pytest.raises(dsm.UsageError, match=message):
        decorate()
