"""Each numpy expression on a named array gives numpy's result, or raises and changes nothing."""

from __future__ import annotations

import copy
import random
import tracemalloc
import weakref
from unittest import mock

import numpy as np
import pytest
from campaigns import choose_seed

import dsm_native as dsm
from dsm_native._store.arrays import array as array_module
from dsm_native._store.arrays import indexing

ARITHMETIC = ["+", "-", "*", "/", "//", "%", "&", "|", "^", "<<", "@"]
# `a` and `b` are the arrays under test. `n` is always an ndarray of the same shape.
GRAMMAR = {
    "statement": [
        "r = {value}", "r = {mask}", "r = a[{index}]", "r = a[{index}]", "a[{index}] = {operand}",
        "a[{mask}] = 7", "a {operator}= {operand}", "a[{index}] {operator}= 1", "a[{index}] = 5",
        "a[{part}][{part}] = 9", "r = {operand} in a", "r = int(a)", "r = float(a)",
        "r = [*reversed(a)]", "np.add(a, 1, out=a)", "np.copyto(a, b)", "np.put(a, 0, 4)",
        "np.putmask(a, {mask}, 3)", "r = n[{mask}]", "r = ({mask}).sum()", "r = ({mask}).any()",
    ],
    "value": [
        "np.{function}(a)", "np.{function}({mask})", "a {operator} {operand}",
        "{operand} {operator} a", "np.where({mask}, a, b)", "np.stack([a, b])", "np.array([a, b])",
        "sum(a)", "({mask}) * 2",
    ],
    "mask": [
        "a {comparison} {operand}", "{operand} {comparison} a", "a == 1", "~(a != b)",
        "(a != 0) & ({mask})", "a != None", "object() == a", "a[...] != b",
    ],
    "index": ["{part}", "{part}, {part}", "{part}, {part}, {part}", "{mask}", "b", "()"],
    "part": [
        "0", "-1", "2", ":", "1:", "::2", "::-1", "-2::-3", "2:2", "...", "None", "True", "False",
        "[0, 0]", "[-1, 1]", "[[0], [2]]", "[]", "np.int8(1)", "np.array(1)", "range(2)",
        "np.arange(len(n)) > 0", "np.True_",
    ],
    "operand": [
        "0", "1", "1.5", "True", "a", "b", "n", "n.tolist()", "[1]", "np.int8(1)",
        "a[0].copy()",  # numpy would overwrite a view while it assigns that view through a mask
    ],
    "comparison": ["==", "!=", "==", "!=", "<", ">="],
    "operator": ARITHMETIC,
    "function": [
        "sum", "mean", "max", "all", "sort", "unique", "cumsum", "transpose", "ravel", "nonzero",
        "count_nonzero", "flip", "zeros_like", "shape", "copy", "argmax", "diff", "squeeze",
    ],
}  # fmt: skip


class Expressions(random.Random):
    def __getitem__(self, symbol):
        return self.choice(GRAMMAR[symbol]).format_map(self)


def evaluate(statement, **names):
    """Return the result as an array, or None if the statement raises."""
    try:
        exec(statement, {"np": np}, names)
        return np.array(names.get("r", 0))
    except (TypeError, ValueError, IndexError, AttributeError, OverflowError, dsm.UsageError):
        return None


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("shape", [(), (1,), (5,), (4, 4), (3, 5), (3, 4, 5), (0, 3)])
def test_generated_expressions_match_numpy(nodeless, monkeypatch, shape, order):
    monkeypatch.setattr(array_module, "GAP_BYTES_MAX", 0)
    monkeypatch.setattr(indexing, "RUN_COST_BYTES", 0)
    seed = choose_seed()
    expressions, numbers, successes = Expressions(seed), np.random.default_rng(seed), 0
    for dtype in "i8", "f4", "?":
        a, b = (nodeless.array(name + dtype, shape, dtype, order=order) for name in "ab")
        for _ in range(400):
            start, other, n = (np.array(numbers.integers(0, 3, shape), dtype) for _ in range(3))
            a[...], b[...], twin, statement = start, other, start.copy(), expressions["statement"]
            if (expected := evaluate(statement, a=twin, b=other, n=n)) is None:
                twin = start
            if (found := evaluate(statement, a=a, b=b, n=n)) is None:
                twin = start
            else:
                successes += 1
                assert expected is not None, statement
                np.testing.assert_array_equal(found, expected, statement, strict=True)
            np.testing.assert_array_equal(a.snapshot(), twin, statement)
    assert successes > 200


def test_mask_of_a_comparison_selects_elements(nodeless):
    grid, longer = nodeless.array("grid", 4, "i8"), nodeless.array("longer", 5, "i8")
    grid[:] = [0, 5, -1, 0]
    grid[grid != 0] = 1
    grid += np.arange(4)
    with pytest.raises(dsm.UsageError, match="cannot compare"):
        grid[grid != longer] = 9
    assert grid.snapshot().tolist() == [0, 2, 3, 3]


def test_assigning_a_named_array_to_one_flag_raises(nodeless):
    flags = nodeless.array("flags", 3, bool)
    with pytest.raises(ValueError, match=r"sequence|ambiguous"):
        flags[0] = nodeless.array("other", 3, bool)
    assert not flags[0]


def test_containers_find_a_handle_by_identity(nodeless, caplog):
    arrays = [nodeless.array(f"a{number}", size) for number, size in enumerate([1, 1, 3, 3, 4, 4])]
    arrays[-2].delete()
    numbers = weakref.WeakKeyDictionary({array: number for number, array in enumerate(arrays)})
    for number, array in enumerate(arrays):
        assert [None, "text", *arrays].index(array) - 2 == numbers[array] == number
        assert array == weakref.proxy(array)
    assert not caplog.messages


def test_search_for_a_large_handle_copies_no_elements(nodeless):
    shapes = [(3000, 1), 3000, (100, 3000), (100, 3000)]  # the first two broadcast to a square
    arrays = [nodeless.array(f"a{number}", shape) for number, shape in enumerate(shapes)]
    assert arrays[0] != arrays[2]
    tracemalloc.start()
    places, peak = [*map(arrays.index, arrays)], tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert places == [0, 1, 2, 3]
    assert peak < arrays[2].nbytes // 10


@pytest.mark.parametrize("size", [1, 3, 70_000])
def test_comparison_with_a_handle_or_none_has_only_a_truth_value(nodeless, caplog, size):
    a = nodeless.array("a", size)
    for b in nodeless.array("b", size), None, object(), {}, float:
        assert (a == a, a == b, b != a, a == mock.ANY) == (True, False, True, True)
        assert sum(item == a for item in (a, b, a)) == 2
        assert sorted([a, b], key=lambda item: item == a) == [b, a]
        assert {True: "yes"}[(a == b) | (a != b)] == "yes"
        for statement in [
            "a[a != b] = 1",
            "a[(b != a) != 0] = 1",
            "a[~(a == b)] = 1",
            "np.asarray(a)[a != b] = 1",
            "(a == b).all()",
            "np.array_equal(a == b, a)",
        ]:
            with pytest.raises(dsm.UsageError, match="by identity"):
                exec(statement, {"a": a, "b": b, "np": np})
    assert not a[...].any()
    assert not caplog.messages


def test_ambiguous_truth_value_raises(nodeless):
    with pytest.raises(ValueError, match="ambiguous"):
        bool(nodeless.array("a", 3) == 0)
    with pytest.raises(dsm.UsageError, match="is not None"):
        bool(nodeless.array("flag", 1))


def test_assignment_to_a_part_of_the_elements_writes_them(nodeless):
    numbers = nodeless.array("numbers", 2, complex)
    numbers.flat, numbers.imag = [1, 2], 3
    assert numbers.snapshot().tolist() == [1 + 3j, 2 + 3j]


@pytest.mark.parametrize("written", [np.s_[:0], np.s_[3:5, 8:], np.s_[100:900, 6:]])
def test_column_is_read_without_its_rows_and_without_open_writes(nodeless, written):
    values = np.arange(1000 * 300.0).reshape(1000, 300)
    grid = nodeless.array("grid", values.shape)
    grid[...] = values
    with grid.writing(written) as block:
        block.fill(-1)
        for index in np.s_[:, 7], np.s_[::-3, 9:4:-2], np.s_[4:, -1, None], np.s_[::400]:
            tracemalloc.start()
            found, peak = grid[index], tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            np.testing.assert_array_equal(found, values[index])
            assert peak < values.nbytes // 10


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_copy_of_a_handle_raises(nodeless, duplicate):
    with pytest.raises(dsm.UsageError, match="snapshot"):
        duplicate(nodeless.array("grid", 4))
