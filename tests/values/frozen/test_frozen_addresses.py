"""Each view has an `id` that no earlier view has had, and its memory is still released."""

from __future__ import annotations

import random
import sys

import pytest
from processes import run

import dsm_native as dsm

needs_gil = pytest.mark.skipif("t" in sys.abiflags, reason="reuse is only delayed without the GIL")


@pytest.fixture(scope="module")
def table():
    return dsm.freeze([wrap(number) for number in range(20_000) for wrap in WRAPS])


WRAPS = (lambda number: {number: 0}), (lambda number: [number]), (lambda number: {number})


def test_dropped_views_of_a_page_have_distinct_ids(table):
    assert len({id(record) for record in table[:3900]}) == 3900


@needs_gil
def test_views_with_any_lifetimes_have_distinct_ids_and_stay_intact(table):
    print("seed", seed := random.randrange(1 << 32))
    dice, ids, retained = random.Random(seed), [], []
    for _ in range(60):
        share, start = dice.choice([0, 0.001, 0.1, 1]), dice.randrange(len(table))
        for index, view in enumerate(table[start : start + 9000], start):
            ids.append(id(view))
            if dice.random() < share:
                retained.append((index, view))
        dice.shuffle(retained)
        del retained[dice.randrange(len(retained) + 1) :]
        assert all([*view] == [index // 3] for index, view in retained)
    assert len(set(ids)) == len(ids)


@needs_gil
def test_memory_of_views_is_released_and_isolated_views_hold_only_their_pages():
    ended = run("""
import psutil, dsm_native as dsm
table = dsm.freeze([[0]] * 100_000)
def measure():
    return psutil.Process().memory_info().vms >> 20
before, isolated = measure(), []
for _ in range(10):
    isolated += [*table][::2000]
for _ in range(50):
    sum(map(len, table))
print(measure() - before, all(view == [0] for view in isolated))
""")
    growth, is_intact = ended.stdout.split()
    assert (int(growth) < 10, is_intact) == (True, "True"), ended.stderr


@needs_gil
def test_many_isolated_views_share_pages_while_ids_stay_distinct():
    ended = run("""
import collections, random, psutil, dsm_native as dsm
table = dsm.freeze([wrap([(n, 0)]) for n in range(20_000) for wrap in (list, dict, set)])
def measure():
    return psutil.Process().memory_info().vms >> 20
before, dice, retained = measure(), random.Random(0), {}
for step in range(60_000):
    collections.deque(table[:400], dice.choice([0] * 30 + [3, 20]))
    index = dice.randrange(len(table))
    retained[index] = table[index]
growth, ids = measure() - before, [id(view) for _ in range(5) for view in table]
print(growth, len({*ids}) == len(ids), all(table[n] == view for n, view in retained.items()))
""")
    growth, *checks = ended.stdout.split()
    assert (int(growth) < 120, checks) == (True, ["True", "True"]), (growth, ended.stderr)


@needs_gil
def test_views_can_be_read_where_their_range_cannot_be_mapped():
    ended = run("""
import resource, psutil, dsm_native as dsm
table, heap = dsm.freeze([[7]] * 100_000), [bytes(110) for _ in range(200_000)]
del heap[::2]
limit = psutil.Process().memory_info().vms + (1 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
print(sum(view[0] for view in [*table[:20_000]]), len({id(view) for view in table[:1000]}))
""")
    assert ended.stdout.split() == ["140000", "1000"], ended.stderr
