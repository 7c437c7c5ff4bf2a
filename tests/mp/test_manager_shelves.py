"""The values of a bulk call share objects, which changes no result and bounds the unused space."""

import random
from unittest.mock import Mock

import pytest
from campaigns import choose_seed, length
from small_shm import run_in_small_memory

import dsm_native as dsm
from dsm_native import mp
from dsm_native._managers.owned.shelves import REFERENCE_MIN

FORK = mp.get_context("fork")

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def manager():
    with FORK.Manager() as opened:
        opened._owner.store_bytes = 1 << 40
        before = measure_shelves(opened)
        yield opened
        assert measure_shelves(opened) == before


def measure_shelves(manager):
    """Return the bytes of all shelves. A mask counts as one."""
    stored = [value for key, value in manager._region.items() if is_of_shelf(key)]
    return sum(len(value) if type(value) is bytes else 1 for value in stored)


def is_of_shelf(key):
    return type(key) is int and key >= REFERENCE_MIN


def draw_values(draw):
    texts = [
        f"{draw.random():{draw.choice([30, 256, 257, 1025, 2000, 8192, 8193])}}"
        for _ in range(draw.choice([1, 16, 33, 63, 150]))
    ]
    forms = str, str, str.encode, lambda text: [text], "é\ud800{}".format, len
    return [draw.choice(forms)(text) for text in texts]


def test_random_calls_match_a_list(manager):
    draw, items, plain, largest = random.Random(choose_seed()), manager.list(), [], 0
    for _ in range(length(300, 20_000)):
        values, at = draw_values(draw), draw.randrange(len(plain) or 1)
        calls = [("extend", values), ("__setitem__", slice(at, at + 90), values), ("reverse",)]
        calls += [("__delitem__", slice(at, None, draw.choice([1, 2, -3])))]
        if plain:
            calls += [(name, plain[at]) for name in ("index", "count", "remove")]
            calls += [("pop", at), ("__getitem__", at), ("__setitem__", at, values[0])]
        name, *args = draw.choice(calls)
        assert getattr(items, name)(*args) == getattr(plain, name)(*args)
        if draw.random() < 0.05:
            items.sort(key=repr)
            plain.sort(key=repr)
        assert items[:] == [*items] == plain
        largest = largest or measure_shelves(manager)
    assert largest
    del items[:]


def test_random_calls_match_a_dict(manager):
    draw, items, plain, largest = random.Random(choose_seed()), manager.dict(), {}, 0
    for _ in range(length(300, 20_000)):
        new, key = {draw.randrange(300): value for value in draw_values(draw)}, draw.randrange(300)
        calls = [("update", new), ("pop", key, 0), ("get", key), ("__setitem__", key, 1)]
        name, *args = draw.choice(calls + [("popitem",)] * bool(plain))
        assert getattr(items, name)(*args) == getattr(plain, name)(*args)
        assert items.items() == [*plain.items()]
        largest = largest or measure_shelves(manager)
    assert largest
    items.clear()


def test_scattered_survivors_retain_at_most_three_times_their_size(manager):
    before = measure_shelves(manager)
    items = manager.list(f"{n:2000}" for n in range(2000))
    while items:
        assert len(items) * 2000 < measure_shelves(manager) - before < len(items) * 6300
        del items[::3]


def drain(items, start):
    return [items.pop(key) for key in range(start, 1500, 3)]


def test_processes_remove_from_the_same_shelves(manager):
    plain = {n: f"{n:1100}" for n in range(1500)}
    items = manager.dict(plain)
    queue = manager.list(plain.values())
    with FORK.Pool(3) as pool:
        parts = pool.starmap(drain, [(items, start) for start in range(3)])
        assert parts == [[*plain.values()][start::3] for start in range(3)]
        assert sorted(pool.map(queue.pop, [0] * 1500)) == [*plain.values()]


@pytest.mark.parametrize("error", [dsm.StoreFullError, dsm.LockTimeoutError])
def test_release_that_cannot_be_recorded_is_not_forgotten(manager, monkeypatch, error):
    before, plain = measure_shelves(manager), [f"{n:2000}" for n in range(200)]
    emptied, thinned = manager.list(plain), manager.list(plain)
    refusing = Mock(wraps=manager._region, put=Mock(side_effect=error("refused")))
    with monkeypatch.context() as patch:
        patch.setattr(manager._owner.shelves, "_region", refusing)
        assert [emptied.pop(0) for _ in plain] == plain
        del thinned[::2], thinned[::2], thinned[::2]
    assert 400_000 < measure_shelves(manager) - before < 410_000
    assert thinned.pop() == plain[-1]
    assert measure_shelves(manager) - before < 60_000
    del thinned[:]


@pytest.mark.parametrize("size", [30, 2000])
@pytest.mark.parametrize("container", ["list(values)", "dict(enumerate(values))"])
def test_items_can_be_removed_from_a_store_that_keeps_filling_up(container, size):
    source = f"""
import contextlib, random, dsm_native as dsm, dsm_native.mp as mp
with mp.Manager() as manager:
    manager._owner.store_bytes = 1 << 40
    values, taken = [str(n).ljust({size}) for n in range(2000)], []
    items, filler = manager.{container}, manager.list()
    draw = random.Random(0)
    keys = draw.sample(range(2000), 2000)
    for key in keys if hasattr(items, "keys") else map(draw.randrange, range(2000, 0, -1)):
        for size in [] if len(taken) % 200 else sorted([100_000, 9000, 3000, 300] * 10)[::-1]:
            with contextlib.suppress(dsm.StoreFullError):
                while True:
                    filler.append("y" * size)
        taken.append(items.pop(key))
    filler[:] = []
    filler.extend(values)
    print(sorted(taken, key=int) == values == filler[:])
"""
    assert run_in_small_memory(source) == "True\n"


def raise_store_full():
    raise dsm.StoreFullError("from the program")


class Unloadable:
    def __reduce__(self):
        return raise_store_full, ()


def test_error_after_the_commit_repeats_no_removal(manager):
    items = manager.list([Unloadable(), 1])
    with pytest.raises(dsm.StoreFullError, match="from the program"):
        items.pop(0)
    assert items[:] == [1]
