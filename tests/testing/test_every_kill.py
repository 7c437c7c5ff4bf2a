"""`every_kill` accepts a program that is consistent between calls, and rejects one that is not."""

from __future__ import annotations

import signal

import numpy as np
import pytest

from dsm_native import UsageError
from dsm_native.testing import InvariantError, every_kill


@pytest.fixture
def bank(region):
    region.update(alice=100, bob=0)
    return region


def test_transaction_is_atomic_wherever_its_process_is_killed(bank):
    def move():
        with bank.transaction() as transaction:
            transaction["alice"] -= 10
            transaction["bob"] += 10

    calls = every_kill(move, lambda: bank["alice"] + bank["bob"] == 100)
    assert calls >= 6
    assert bank["bob"] == 10  # only the last run completed


def test_first_step_that_breaks_the_invariant_is_reported(bank):
    def setup():
        bank.update(alice=100, bob=0)

    def unsafe_transfer():
        bank["alice"] -= 10
        bank["bob"] += 10

    def check_total():
        assert bank["alice"] + bank["bob"] == 100, "money is missing"

    broken = (
        r"before call 3 of .*unsafe_transfer\(\), Region.__getitem__\('bob'\) at .*money is missing"
    )
    with pytest.raises(InvariantError, match=broken):
        every_kill(unsafe_transfer, check_total, setup=setup)


def test_exception_of_the_function_is_reported(bank):
    with pytest.raises(InvariantError, match="KeyNotFoundError"):
        every_kill(lambda: bank["carol"], lambda: True)


def test_locks_pass_on(bank, shared):
    """A later run does not wait for the killed process."""

    def inside():
        with bank.lock("till"), shared.lock("till"):
            bank.add("sold")

    sold = []
    assert every_kill(inside, lambda: sold.append(bank.get("sold", 0))) >= 5
    assert sold == sorted(sold)
    assert sold[-1] == sold[-2] + 1


def test_numpy_false_counts_as_a_broken_invariant(bank):
    with pytest.raises(InvariantError, match="is broken"):
        every_kill(lambda: bank["bob"], lambda: np.sum([*bank.values()]) == 99)


def test_spontaneous_death_is_not_counted_as_a_kill():
    with pytest.raises(InvariantError, match="status -9"):
        every_kill(lambda: signal.raise_signal(signal.SIGKILL), lambda: True)


def test_a_coroutine_function_is_run(bank):
    async def unsafe_transfer():
        bank.add("alice", -10)
        bank.add("bob", 10)

    with pytest.raises(InvariantError, match="before call 2"):
        every_kill(unsafe_transfer, lambda: bank["alice"] + bank["bob"] == 100)


def test_a_function_that_was_never_killed_does_not_pass(bank):
    add = bank.add
    with pytest.raises(UsageError, match="no call of the engine"):
        every_kill(lambda: add("alice"), lambda: True)


@pytest.mark.parametrize(
    "store",
    [
        lambda bank: bank.update(alice=90, bob=10),
        lambda bank: bank.put_many({"alice": 90, "bob": 10}),
        lambda bank: bank.put_many(items=[("alice", 90), ("bob", 10)], timeout=5),
    ],
)
def test_call_on_many_keys_is_killed_between_them(bank, store):
    with pytest.raises(InvariantError, match=r"put_many\(\), before key 'bob' at .*test_every"):
        every_kill(lambda: store(bank), lambda: bank["alice"] + bank["bob"] == 100)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"consistency": "sequential"}, {"ttl": 600}])
def test_every_part_of_an_update_and_of_a_clear_is_tried(shared, label, settings):
    mapping, sizes = shared.region(label, **settings), []
    items = dict.fromkeys(range(4), 0)

    def record_size():
        sizes.append(len(list(mapping.keys(consistency="strong"))))

    every_kill(lambda: mapping.update(items), record_size, setup=mapping.clear)
    assert set(sizes) == set(range(5))
    sizes.clear()
    every_kill(lambda: mapping.clear(), record_size, setup=lambda: mapping.update(items))
    assert set(sizes) == set(range(5))
