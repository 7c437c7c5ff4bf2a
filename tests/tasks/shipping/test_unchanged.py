"""A pickle is reused only while everything within it is unchanged."""

from __future__ import annotations

import datetime
import itertools
import pathlib
import pickle
import random
import re
from collections import Counter, OrderedDict, defaultdict, deque
from types import SimpleNamespace

import numpy as np
import pytest
from campaigns import choose_seed
from processes import run

from dsm_native._tasks.scheduling import task_payloads
from dsm_native._tasks.shipping.unchanged import COMPRESSED_BYTES_MAX, Memo


def test_a_reused_pickle_always_equals_a_new_one():
    chance, memo, computed = random.Random(choose_seed()), Memo(), []
    rows, names, ordered, groups, recent = [0], set(), OrderedDict(a=0, b=1), defaultdict(), deque()
    table = {"a": 0, "deep": [(rows, names), {"more": (ordered, groups, recent)}]}
    table["cycle"] = table
    changes = [
        lambda one: rows.__setitem__(-1, one),
        lambda one: rows.append([one]),
        lambda one: recent.append(rows.pop() if len(rows) > 1 else one),
        lambda one: names.symmetric_difference_update({one}),
        lambda _: ordered.move_to_end(next(iter(ordered))),
        lambda one: setattr(groups, "default_factory", type(one)),
        lambda one: groups.update({str(one): groups.popitem()[1] if groups else 0}),
        lambda _: table.update(a=table.pop("a")),
        lambda _: recent.rotate(),
    ]

    def compute():
        computed.append(None)
        return pickle.dumps(table)

    memo.get("table", None, compute, [table])
    for _ in range(500):
        chance.choice(changes)(chance.choice([0, 0.0, -0.0, False, "0", 1 << 70]))
        computed.clear()
        for _ in range(3):
            assert memo.get("table", None, compute, [table]) == pickle.dumps(table)
        assert len(computed) <= 1


@pytest.mark.parametrize("part", [bytearray(1), np.zeros(1), SimpleNamespace(), random.Random()])
def test_an_object_with_hidden_state_is_pickled_every_time(part):
    memo, calls = Memo(), itertools.count()
    assert [memo.get(0, None, calls.__next__, [{0: [part]}]) for _ in range(5)] == [*range(5)]


CHANGES = """
import copyreg, dataclasses, sys, dsm_native as dsm
TABLE, OFFSET, NOTHING, pickles = {"deep": [1], "probe": 1j}, 0, object(), []
copyreg.pickle(complex, lambda one: pickles.append(0) or (complex, (one.real, one.imag)))
@dataclasses.dataclass
class Point:
    x: object
    scale, tags = 1, []
    def size(self):
        return self.x * self.scale + OFFSET
    def is_default(self):
        return self.x is NOTHING or self.x is self.tags
def helper(extra=0):
    return TABLE["deep"][0] + extra
def work(point):
    return type(point)(point.size() + helper())
def spoil(point):
    type(point).scale += 1
    return point.scale
def check(call):
    changes = [
        "TABLE['deep'][0] += 1", "TABLE = {**TABLE, 'deep': [7]}", "OFFSET += 1",
        "Point.scale += 1", "helper.__defaults__ = (0,)",
    ]
    for change in changes:
        exec(change, globals())
        for attempt in range(8):
            pickles.clear()
            assert call(work, Point(attempt)) == work(Point(attempt)), change
        assert not pickles, change
with dsm.Cluster(1) as cluster, dsm.Pool(cluster=cluster) as pool:
    check(lambda *call: pool.apply(call[0], call[1:]))
    check(lambda *call: pool.map(call[0], call[1:] * 3)[2])
    check(lambda *call: cluster.submit(*call).result())
    assert {cluster.submit(spoil, Point(0)).result() for _ in range(8)} == {Point.scale + 1}
    methods = [cluster.submit(lambda one: id(type(one).size), Point(0)) for _ in range(80)]
    assert len({one.result() for one in methods[-6:]}) == 1, "the node unpickles the class again"
    for part in [Point.tags] * 3 + [NOTHING] * 3:
        assert cluster.submit(lambda point: point.is_default(), Point(part)).result()
"""


def test_tasks_see_every_change_and_an_unchanged_global_is_not_pickled_again():
    done = run(CHANGES)
    assert (done.returncode, done.stderr) == (0, "")


TABLES = """
import copyreg, numpy, dsm_native as dsm
pickles = []
copyreg.pickle(complex, lambda one: pickles.append(0) or (complex, (one.real, one.imag)))
def work():
    return TABLE[7][0] + WEIGHTS[0] + step, ALIAS is TABLE, OTHER[0] is TABLE[7]
def count():
    TABLE[0].append(WEIGHTS[0])
    return len(TABLE[0])
def check(call):
    global ALIAS, OTHER, TABLE, WEIGHTS, step
    ALIAS = TABLE = {number: [number] for number in range(2000)} | {"probe": 1j}
    OTHER, WEIGHTS = [None], numpy.zeros(1)
    for _ in range(2):
        reused = 0
        for step in range(12):
            pickles.clear()
            assert call(work) == work()
            reused += not pickles
        assert reused
        TABLE[7][0] += 1
with dsm.Cluster(1) as cluster:
    check(lambda function: cluster.submit(function).result())
    for OTHER in [TABLE[7]], [TABLE[7], *range(3000)]:
        assert [cluster.submit(work).result() for _ in range(4)] == [work()] * 4
    assert [cluster.submit(count).result() for _ in range(6)] == [2, 3, 4, 5, 6, 7]
"""


def test_a_table_is_not_pickled_again_because_of_other_globals_and_retains_its_sharing():
    done = run(TABLES)
    assert (done.returncode, done.stderr) == (0, "")


NESTED = """
import copyreg, dataclasses, enum, pathlib, numpy, dsm_native as dsm
pickles, Color = [], enum.Enum("Color", "RED GREEN")
copyreg.pickle(complex, lambda one: pickles.append(0) or (complex, (one.real, one.imag)))
@dataclasses.dataclass
class Box:
    content: object
    probe, tags = 1j, []
def check(boxes, color):
    assert boxes[0] is boxes[1] and color.name == "GREEN"
    if hasattr(boxes[0].content, "flags"):
        boxes[0].content[0] += 0
    return boxes, color, boxes[0].content is boxes[0].tags
frozen = numpy.arange(9000.0).reshape(3, -1).T
frozen.flags.writeable = False
with dsm.Cluster(1) as cluster:
    for content in 1, frozen, [b"x" * 50_000] * 2, "y" * 50_000, pathlib.Path("a"), Box.tags:
        reused = 0
        for _ in range(8):
            pickles.clear()
            call = [Box(content)] * 2, Color.GREEN
            boxes, color, is_shared = cluster.submit(check, *call).result()
            assert repr(boxes) == repr(call[0]) and type(boxes[0]) is Box and color is Color.GREEN
            assert is_shared == (content is Box.tags)
            reused += not pickles
        assert reused or is_shared, type(content)
"""


def test_classes_within_any_argument_are_not_pickled_again():
    done = run(NESTED)
    assert (done.returncode, done.stderr) == (0, "")


SENTINELS = """
import dataclasses, datetime, pathlib, sys, dsm_native as dsm
from dsm_native._tasks.scheduling.payloads import Payloads
MISSING = "not known"
ROWS = [MISSING] * 5000
@dataclasses.dataclass
class Job:
    AUTO, ORIGIN, NEVER, NESTED = "auto", (0, 0), datetime.date.max, ((1,), 2)
    mode: object
    other: object
def has_constant(jobs, name):
    return jobs[0].mode is getattr(jobs[0], name)
general, encode = [], Payloads._encode
Payloads._encode = lambda *arguments: general.append(0) or encode(*arguments)
with dsm.Cluster(1) as cluster:
    for other in 0, pathlib.Path("a"):
        for name in "AUTO", "ORIGIN", "NEVER", "NESTED":
            job = Job(getattr(Job, name), other)
            general.clear()
            for _ in range(8):
                assert cluster.submit(has_constant, [job], name).result(), name
                assert cluster.submit(lambda job: has_constant([job], name), job).result(), name
            assert other or name == "NESTED" or len(general) < 16
    assert cluster.submit(lambda: ROWS[0] is MISSING).result()
    assert cluster.submit(lambda row, mark: row[0] is mark, ["ab"], "ab").result()
    deep = []
    for _ in range(1100):
        deep = [deep]
    if sys.version_info < (3, 12):  # later versions have a limit of their own for pickle
        sys.setrecursionlimit(5000)
        assert cluster.submit(len, deep).result() == 1
"""


def test_constants_retain_their_identity_within_a_call():
    done = run(SENTINELS)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_map_over_lists_does_not_check_a_repeated_array(shared, monkeypatch):
    series, checked, checksum = np.arange(1 << 16), [], task_payloads.checksum
    monkeypatch.setattr(task_payloads, "checksum", lambda one: checked.append(0) or checksum(one))
    for first in (0, 1):
        assert shared.map(np.take, [series] * 50, range(50)) == [*range(first, first + 50)]
        series += 1
    assert len(checked) <= 4
    refilled = (series.fill(number) or series for number in range(20))
    assert shared.map(np.take, refilled, range(20)) == [*range(20)]


def test_items_that_are_records_keep_their_types_and_contents(shared):
    makers = [np.float32, lambda n: np.full((2, 2), n).T, lambda n: np.broadcast_to(n, 3)]
    for make in (*makers, lambda n: pathlib.Path(str(n)), lambda n: Counter(str(n))):
        items = [*map(make, range(200))]
        results = shared.map(lambda item: item, items)
        assert repr(results) == repr(items)
        assert all(one.flags.writeable for one in results if type(one) is np.ndarray)


def test_dates_in_a_bundle_have_their_values_and_hashes(shared):
    days = [*map(datetime.date.fromordinal, range(1, 3_652_059, 9973)), datetime.date.max]
    results = shared.map(lambda day: {day: day.toordinal()}, days)
    assert results == [{day: day.toordinal()} for day in days]


def test_runs_of_similar_items_may_end_with_any_other_item(shared):
    day, chance = datetime.date(2026, 1, 2), random.Random(choose_seed())
    makers = [
        int,
        lambda n: {"number": n},
        lambda n: {"number": n, "day": day},
        lambda n: [[day, n]] * 2,
        lambda n: (day, "x" * (4050 + n)),  # around the longest record
        lambda n: (day, Counter([n])),
        lambda n: (day, pathlib.Path(str(n))),
        lambda n: {n},
    ]
    runs = [*chance.choices(makers, k=200), lambda n: (day, np.full(2, n)), *makers]
    items = [make(number) for make in runs for number in range(chance.randint(1, 60))]
    results = shared.map(lambda item: item, items)
    assert [*map(repr, results)] == [*map(repr, items)]
    assert all(one[0] is one[1] for one in results if type(one) is list)


@pytest.mark.parametrize("size", [0, COMPRESSED_BYTES_MAX // 2, COMPRESSED_BYTES_MAX])
def test_instances_arrive_with_a_class_of_any_size(shared, size):
    class Sample:
        text = "x" * size

    for _ in range(6):
        sample, length = shared.submit(lambda one: (one, len(one.text)), Sample()).result()
        assert (type(sample), length) == (Sample, size)


def test_the_traceback_of_a_bad_argument_starts_in_the_users_code(shared):
    class Broken:
        def __init__(self):
            self.number = 1

        def __setstate__(self, state):
            raise ValueError("bad state")

    for _ in range(4):
        error = shared.submit(id, Broken()).exception()
        assert re.findall(r", in (\S+)", str(error.__cause__)) == ["__setstate__"]


def test_small_frames_and_series_are_intact_in_a_bundle(shared):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"number": range(30), "label": "a"}).rename_axis(columns="field")
    items = [*(row for _, row in frame.iterrows()), *(frame[start:] for start in range(30))]
    for result, item in zip(shared.map(lambda item: item, items), items, strict=True):
        assert result.equals(item)
        assert all(map(pandas.Index.identical, result.axes, item.axes))
        result.iloc[0] = item.iloc[0]  # it is writable


def test_an_executor_accepts_the_lock_of_tqdm():
    pytest.importorskip("tqdm")
    source = """
from tqdm import tqdm
import dsm_native as dsm
with dsm.Cluster(1) as cluster:
    executor = cluster.executor(initializer=tqdm.set_lock, initargs=(tqdm.get_lock(),))
    executor.submit(int).result()
    with tqdm.get_lock():
        print(executor.submit(lambda: tqdm.get_lock().locks[0].acquire(False)).result())
"""
    assert run(source).stdout == "False\n"
