"""Key locks whose records are objects, because the key is long or the stripe's place is in use."""

from __future__ import annotations

import contextlib
import signal

import numpy as np
import pytest
from children import Child
from processes import eventually

import dsm_native as dsm

KEYS = ["first", "second", "long" * 100]


@pytest.fixture
def one_stripe(name):
    with dsm.Cluster(nodes=2, name=name, stripes=1) as cluster:
        yield cluster


def held_keys(cluster):
    return sorted(lock["name"] for lock in cluster.stats()["locks"] if lock["kind"] == "key")


def test_locks_of_one_stripe_are_independent_in_any_order_of_release(one_stripe):
    region = one_stripe.default
    for order in (KEYS, KEYS[::-1]):
        locks = {key: region.lock(key) for key in KEYS}
        assert all(lock.acquire(False) for lock in locks.values())
        for key in order:
            assert held_keys(one_stripe) == sorted(map(repr, locks))
            locks.pop(key).release()
            assert [other for other in KEYS if region.lock(other).locked()] == list(locks)
            for other in locks:
                with pytest.raises(dsm.UsageError, match="already holds"):
                    region.lock(other).acquire()
    assert one_stripe.check().clean


def test_short_keys_name_the_same_lock_as_their_equals_of_other_types(one_stripe):
    numbers = [sign * 2**bits + step for sign in (1, -1) for bits in (0, 7, 62) for step in (0, -1)]
    pairs = [(number, np.int64(number)) for number in (*numbers, 2**63 - 1, -(2**63))]
    pairs += [(2**63, np.uint64(2**63)), ("é", np.str_("é"))]
    for length in (0, 1, 110, 111):
        pairs += [("k" * length, np.str_("k" * length)), (b"k" * length, np.bytes_(b"k" * length))]
    for owner in one_stripe.default, one_stripe.cache("pages"):
        for key, equal in pairs:
            with owner.lock(key):
                assert held_keys(one_stripe) == [repr(key)]
                assert owner.lock(equal).locked(), key


def test_every_lock_of_a_killed_holder_is_taken_over_and_reports_it(one_stripe):
    region = one_stripe.default

    def hold(_):
        for key in KEYS:
            region.lock(key).acquire()
        signal.pause()

    with Child(hold) as holder:
        eventually(lambda: len(held_keys(one_stripe)) == len(KEYS), "the child holds all locks")
        assert not any(region.lock(key).acquire(False) for key in KEYS)
        holder.kill()
        for died in (holder.pid, None):
            for key in KEYS:
                with region.lock(key) as lock:
                    assert lock.owner_died == died


def test_processes_exclude_each_other_while_records_change_their_place(one_stripe):
    region, rounds = one_stripe.default, 1500
    region.put_many(dict.fromkeys(KEYS, 0))

    def count(_):
        for number in range(rounds):
            key = KEYS[number % len(KEYS)]
            with region.lock(key):
                region[key] += 1
        region.add("finished")

    with contextlib.ExitStack() as children:
        for _ in range(3):
            children.enter_context(Child(count))
        eventually(lambda: region.get("finished") == 3, "all children finish")
    assert region.get_many(KEYS) == [rounds] * len(KEYS)
