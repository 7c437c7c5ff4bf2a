"""The contract of all maps. map_kinds.py lists them, with each intended difference."""

from __future__ import annotations

import contextlib
import itertools
import json
import operator
import random
import threading
from functools import partial
from importlib.util import find_spec

import numpy as np
import pytest
from map_kinds import DIFFERENCES, MAPS, MP_OWNERS, open_owner
from processes import await_removal, eventually, fresh_name

import dsm_native as dsm


def maps(*, having="", lacking=""):
    """Run a test on the maps that have all of some differences, and none of some others."""
    assert {*having.split(), *lacking.split()} <= DIFFERENCES.keys()
    names = [
        name
        for name, row in MAPS.items()
        if {*having.split()} <= {*row.differences.split()} <= DIFFERENCES.keys() - lacking.split()
        and (find_spec("distributed") or not name.startswith("hosts"))
    ]
    return pytest.mark.parametrize("name", names)


@pytest.fixture(scope="module")
def open_shared():
    """Opens each owner once, because starting nodes is slow."""
    prefix, owners = fresh_name() + ".", {}

    def open_once(owner):
        if owner not in owners:
            owners[owner] = stack.enter_context(open_owner(owner, prefix + "maps"))
        return owners[owner]

    with contextlib.ExitStack() as stack:
        yield open_once
    await_removal(prefix)


@pytest.fixture
def run(open_shared, name):
    row = MAPS[name]
    if row.owner in MP_OWNERS:  # no test may leave child processes behind
        with open_owner(row.owner, None) as owner:
            yield row.bind(owner)
    else:
        yield row.bind(open_shared(row.owner))


def differs(name, difference):
    return difference in MAPS[name].differences.split()


def read(name, results):
    """Return the results as a list. Those of the tests ascend with their items."""
    return sorted(results, key=str) if differs(name, "unordered") else list(results)


def test_each_difference_is_listed_with_its_reason():
    assert {one for row in MAPS.values() for one in row.differences.split()} == DIFFERENCES.keys()


@maps()
def test_any_iterable_gives_one_result_for_each_item(run, name):
    offset = 1
    for items in [0, 1, 2], range(3), iter([0, 1, 2]), dict.fromkeys(range(3)), np.arange(3):
        assert read(name, run(lambda item: int(item) + offset, items)) == [1, 2, 3]
    assert list(run(abs, [])) == list(run(abs, iter([]))) == []


@maps(lacking="no_chunksize")
def test_chunksize_takes_any_whole_number_above_zero(run, name):
    for size in None, 1, 2, np.int64(2), 2.0, 1 << 70:
        assert read(name, run(abs, [-1, -2, -3], chunksize=size)) == [1, 2, 3]
    for items in [], [1]:
        with pytest.raises(ValueError, match="[Cc]hunksize"):
            run(abs, items, chunksize=-1)
        for size in 1.5, "2":
            with pytest.raises(dsm.ArgumentTypeError, match="chunksize"):
                run(abs, items, chunksize=size)


@maps(lacking="no_chunksize")
def test_chunksize_of_zero_runs_all_items_or_raises(run, name):
    if differs(name, "chooses_chunks"):
        assert list(run(abs, [-1, -2], chunksize=0)) == [1, 2]
    else:
        with pytest.raises(ValueError, match="[Cc]hunksize"):
            run(abs, [-1, -2], chunksize=0)


@maps(lacking="list")
def test_buffersize_takes_any_integer_above_zero(run, name):
    for size in None, 1, np.int64(2), 1 << 70:
        assert read(name, run(abs, [-1, -2, -3], buffersize=size)) == [1, 2, 3]
    for size, error in (0, dsm.UsageError), (2.0, dsm.ArgumentTypeError), ("2", TypeError):
        with pytest.raises(error, match="buffersize"):
            run(abs, [1], buffersize=size)


@maps(lacking="list")
@pytest.mark.parametrize(("chunk", "bound"), [(1, 1), (1, 3), (2, 3)])
def test_buffersize_bounds_what_is_taken_from_an_endless_input(run, chunk, bound):
    taken = []
    items = (taken.append(number) or number for number in itertools.count())
    results = run(abs, items, chunksize=chunk, buffersize=bound)
    eventually(lambda: len(taken) >= bound, "the buffer fills")
    for count, _ in enumerate(itertools.islice(results, 12), 1):
        assert len(taken) <= (-(-count // chunk) + bound) * chunk
    assert count == 12


@maps()
def test_exception_names_its_item_although_its_pickle_omits_notes(run, name):
    for options in [{}] + [{"chunksize": 3}] * (not differs(name, "no_chunksize")):
        with pytest.raises(json.JSONDecodeError, match="raised for item 4 of the map") as raised:
            list(run(json.loads, [*"1234{6"], **options))
        assert "in raw_decode" in str(raised.value.__cause__)
        assert "item" not in str(raised.value)


@maps()
def test_stop_iteration_of_a_task_drops_no_result_in_silence(run, name):
    with pytest.raises(StopIteration if differs(name, "list") else RuntimeError) as raised:
        list(run(lambda row: next(iter(row)), ["a", "", "c"]))
    error = raised.value if differs(name, "list") else raised.value.__cause__
    assert type(error) is StopIteration
    assert "item 1 of the map" in error.__notes__[-1]


@maps()
def test_error_of_the_input_is_raised_and_names_the_thread_that_reads_it(run, name):
    with pytest.raises(json.JSONDecodeError) as raised:
        list(run(abs, map(json.loads, "12{")))
    notes = " ".join(getattr(raised.value, "__notes__", ()))
    assert ("another thread; an executor's map" in notes) == differs(name, "input_thread")


@maps(lacking="input_thread")
def test_calling_thread_reads_the_input(run, name):
    items = (threading.get_ident() for _ in range(5))
    options = {} if differs(name, "list") else {"buffersize": 2}
    assert {*run(abs, items, **options)} == {threading.get_ident()}


@maps()
def test_item_that_cannot_be_pickled_raises(run):
    with pytest.raises(TypeError, match="pickle"):
        list(run(repr, [1, threading.Lock()]))


@maps(lacking="no_progress")
def test_progress_counts_each_item_once(run):
    counts = []
    assert len(list(run(abs, range(9), progress=counts.append))) == sum(counts) == 9
    with pytest.raises(dsm.ArgumentTypeError, match="progress"):
        run(abs, [1], progress="yes")


@maps(lacking="no_return_exceptions")
def test_exception_can_take_the_place_of_its_item(run, name):
    outcomes = read(name, run(int, ["1", "2", "x"], return_exceptions=True))
    assert [*map(type, outcomes)] == [int, int, ValueError]
    assert "item 2 of the map" in outcomes[2].__notes__[-1]


@maps()
def test_generator_in_a_closure_or_default_is_refused_for_several_items(run):
    dice, seeded = np.random.default_rng(1), random.Random(1)

    def draw(_):
        return dice.random()

    for function in draw, lambda _, own=seeded: own.random(), partial(operator.call, draw):
        for items in range(2), iter(range(2)):
            with pytest.raises(dsm.UsageError, match=r"random generator.* a seed with each item"):
                run(function, items)
    assert len(list(run(draw, [0]))) == 1


@maps()
def test_functions_that_share_a_variable_still_share_it(run):
    count = 0

    def add(step):
        nonlocal count
        count = step

    assert list(run(lambda step: add(step) or count, [5])) == [5]


@maps()
def test_writes_to_a_mapped_file_of_the_closure_arrive_or_are_refused(run, name, tmp_path):
    output = np.memmap(tmp_path / "output", "u1", "w+", shape=3)
    is_remote = name.startswith("hosts")
    with pytest.raises(dsm.UsageError, match="lost") if is_remote else contextlib.nullcontext():
        list(run(lambda at: output.put(at, 7), range(3)))
    assert [*output] == [0 if is_remote else 7] * 3
