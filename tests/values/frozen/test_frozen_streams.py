"""Builds write straight into their draft, in bounded memory. The twin is the writer in memory."""

from __future__ import annotations

import datetime
import errno
import fcntl
import os
import random
import re
import signal
from fractions import Fraction
from pathlib import PurePath
from types import MappingProxyType, SimpleNamespace

import numpy as np
import psutil
import pytest
from processes import FREE_THREADED, run, started
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm
from dsm_native._values.frozen.build_files import BuildFile

TWINS = {dict: dsm.FrozenDict, list: dsm.FrozenList, set: dsm.FrozenSet}


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A frozen file for which a few hundred items are several batches."""
    monkeypatch.setattr(BuildFile, "batch_bytes", 2048)
    return tmp_path / "table.frozen"


def save(path, value, allow_pickle=False, **options):
    dsm.save_frozen(path, value, **options)
    assert {*os.listdir(path.parent)} - {f".{path.name}.stamps"} == {path.name}
    return dsm.open_frozen(path, verify=True, allow_pickle=allow_pickle)


def draw_key(draw, limit):
    # -1 and -2 have one hash, and so have a string and its bytes. 1 and 1.0 are one key.
    n = draw.randrange(-2, limit)
    return draw.choice([n, float(n), str(n), b"%d" % n, (n, "é"), n + (1 << 61) - 1, Fraction(n)])


@pytest.mark.parametrize("kind", TWINS)
@pytest.mark.parametrize(("count", "limit"), [(0, 1), (1, 1), (3000, 40), (20_000, 10_000)])
def test_file_holds_what_the_frozen_container_makes_of_the_stream(path, kind, count, limit):
    print("seed", seed := random.getrandbits(32))
    draw = random.Random(seed)
    items = keys = [draw_key(draw, limit) for _ in range(count)]
    if kind is not set:
        values = (draw.choice([-n << 40, None, {"n": [n / 2, f"a{n % 9}"]}]) for n in range(count))
        items = list(zip(keys, values, strict=True))
    table = save(path, iter(items), allow_pickle=True, stream=kind)
    assert type(table) is TWINS[kind]
    assert dsm.thaw(table) == kind(items)
    assert [*map(repr, table)] == [*map(repr, TWINS[kind](iter(items)))]
    assert "absent" not in table
    if kind is dict:
        assert all(table[key] == value for key, value in dict(items).items())
    elif kind is set:
        assert all(key in table for key in keys)


def test_large_nested_containers_find_every_key(path):
    # These end at each place within a batch, and some probe past their last slot.
    sets = [{f"{size}/{n}" for n in range(size)} for size in range(60, 260)]
    dicts = [dict.fromkeys(range(first, first + 17_000), -1) for first in range(0, 10**6, 50_000)]
    rows = [list(range(-size, 0)) for size in range(240, 270)]
    value = [*sets, *dicts, *rows, tuple(range(999))]
    for stored, original in zip(save(path, value), value, strict=True):
        assert stored == original
        assert all(map(stored.__contains__, original))


def test_parts_that_recur_after_they_are_on_the_disk_are_stored_once(path):
    rows, array = [[n, f"row {n}"] for n in range(30_000)], np.arange(200_000)
    table = dsm.thaw(save(path, [rows, array, rows[::-1], array[:]]))
    assert table[0] == rows
    assert all(a is b for a, b in zip(table[0], reversed(table[2]), strict=True))
    assert np.array_equal(table[3], array)
    assert path.stat().st_size < 2 * array.nbytes


def test_every_code_point_is_stored(path):
    text = "".join(map(chr, range(0x110000)))
    parts = (text[start : start + 40] for start in range(0, len(text), 40))
    assert [*save(path, parts, stream=list)] == re.findall(".{1,40}", text, re.S)


def test_stream_may_reuse_its_object_and_read_the_old_file(path):
    def wrap():
        record = {}
        for record["n"] in dsm.open_frozen(path):
            yield record

    save(path, range(500), stream=list)
    assert save(path, wrap(), stream=list) == [{"n": n} for n in range(500)]


@pytest.mark.parametrize("convert", [dict, MappingProxyType, dsm.freeze])
def test_mapping_is_a_stream_of_its_items(path, convert):
    assert save(path, convert({"ab": 1}), stream=dict) == {"ab": 1}


def test_only_instances_that_remain_in_the_stream_need_pickle(path):
    days = [(n, datetime.date.fromordinal(n)) for n in range(1, 500)]
    assert save(path, [(1, PurePath("replaced")), *days], stream=dict) == dict(days)
    with pytest.raises(dsm.ValueTypeError, match=r"pathlib.*allow_pickle"):
        save(path, [*days, (0, [PurePath("a")])], stream=dict)
    assert dsm.open_frozen(path, allow_pickle=True)[0] == [PurePath("a")]


def test_frozen_value_is_saved_with_its_need_for_pickle(path):
    table = save(path, dsm.freeze({n: [datetime.date.min] for n in range(20_000)}))
    assert save(path, table) == table
    assert save(path, table[5]) == [datetime.date.min]
    assert path.stat().st_size < 10_000
    with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
        save(path, dsm.freeze([PurePath("a")]))
    both = SimpleNamespace(plain=table, other=dsm.freeze([PurePath("a")]))
    assert save(path, both, allow_pickle=True) == both


def test_scratch_files_work_without_o_tmpfile(path, monkeypatch):
    monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)
    assert save(path, range(1000), stream=set) == set(range(1000))


def test_stream_is_an_option_of_the_build_and_progress_is_not(path, capsys):
    steps = []

    def open_as(stream, progress):
        return dsm.open_frozen(path, build=lambda: [(1, 2)] * 3, stream=stream, progress=progress)

    assert (open_as(None, False), capsys.readouterr().err) == ([(1, 2)] * 3, "")
    assert open_as(dict, True) == {1: 2}
    assert "| 3/3 [" in capsys.readouterr().err
    assert (open_as(dict, steps.append), steps) == ({1: 2}, [])
    assert (open_as(set, steps.append), steps) == ({(1, 2)}, [1, 1, 1])


@pytest.mark.parametrize(
    ("value", "options", "message"),
    [
        ([], {"stream": True}, "dict, list and set"),
        ([], {"stream": list, "attributes": True}, "omit one"),
        ([], {"stream": list, "progress": "yes"}, "progress must"),
        (None, {"stream": list}, "not iterable"),
        (draw_key, {"stream": dict}, "call it first"),
    ],
)
def test_bad_arguments_raise_and_leave_no_file(path, value, options, message):
    with pytest.raises(dsm.UsageError, match=message):
        dsm.save_frozen(path, value, **options)
    assert os.listdir(path.parent) == []


@pytest.mark.parametrize(
    ("kind", "item", "error", "message"),
    [
        (dict, 7, dsm.ValueTypeError, "item 300 .* no pair"),
        (dict, (1, 2, 3), dsm.UsageError, "item 300 .* no pair"),
        (dict, ([], 1), dsm.KeyTypeError, "item 300 "),
        (dict, ("k", {"f": (n for n in ())}), dsm.ValueTypeError, r"\['k'\]\['f'\].*item 300 "),
        (set, bytearray(1), dsm.KeyTypeError, "item 300 "),
        (list, [(n for n in ())], dsm.ValueTypeError, r"value\[300\]\[0\]"),
    ],
)
def test_bad_item_raises_with_its_position(path, kind, item, error, message):
    with pytest.raises(error, match=message):
        dsm.save_frozen(path, iter([*enumerate(range(300)), item]), stream=kind)


@pytest.mark.parametrize("error", [OSError(errno.ENOENT, "own"), TypeError(), KeyboardInterrupt()])
def test_error_of_the_stream_passes_unchanged_and_leaves_the_old_file(path, error):
    def fail():
        yield from enumerate(map(str, range(20_000)))
        raise error

    dsm.save_frozen(path, ["old"])
    descriptors = len(os.listdir("/proc/self/fd"))
    with pytest.raises(type(error)) as saving:
        dsm.save_frozen(path, fail(), stream=dict)
    with pytest.raises(type(error)) as building:
        dsm.open_frozen(path, build=fail, stream=dict)
    assert saving.value is building.value is error
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    assert (dsm.open_frozen(path), os.listdir(path.parent)) == (["old"], [path.name])


@pytest.mark.parametrize(("number", "files"), [(signal.SIGKILL, 2), (signal.SIGINT, 1)])
def test_signal_leaves_the_old_file_and_no_scratch_file(path, number, files):
    script = """
import itertools, signal, sys, dsm_native as dsm
signal.signal(signal.SIGINT, signal.default_int_handler)
items = map(str, range(500_000)), map(print, ["written"]), itertools.repeat("endless")
dsm.save_frozen(sys.argv[1], itertools.chain(*items), stream=set)
"""
    dsm.save_frozen(path, ["old"])
    with started(script, str(path)) as builder:
        builder.stdout.readline()
        builder.send_signal(number)
        assert builder.wait() == -number
    assert (dsm.open_frozen(path), len(os.listdir(path.parent))) == (["old"], files)


def test_child_that_a_killed_stream_has_forked_does_not_hold_the_lock(path):
    script = """
import os, signal, sys, dsm_native as dsm
def read():
    yield bytes(5_000_000)
    if os.fork() == 0:
        os.kill(os.getppid(), signal.SIGKILL)
        sys.stdin.read()
        os._exit(0)
    signal.pause()
dsm.save_frozen(sys.argv[1], read(), stream=list)
"""
    with started(script, str(path)) as builder:
        builder.wait()
        with path.with_name(".table.frozen.draft").open() as draft:
            fcntl.flock(draft, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert save(path, [1]) == [1]


def test_disk_that_fills_at_any_stage_leaves_the_old_file(tmp_path):
    script = f"""
import errno, os, dsm_native as dsm
from dsm_native._values.frozen.build_files import BuildFile
BuildFile.batch_bytes, path = 1 << 14, "{tmp_path}/table"
dsm.save_frozen(path, ["old"])
for count in range(40_000, 0, -500):
    try:
        dsm.save_frozen(path, ((str(n % 15_000), n) for n in range(count)), stream=dict)
        break
    except dsm.SystemCallError as error:
        assert error.errno == errno.ENOSPC and path in str(error)
        assert (dsm.open_frozen(path), os.listdir("{tmp_path}")) == (["old"], ["table"])
print(count < 40_000, len(dsm.open_frozen(path, verify=True)))
"""
    output = run_in_small_shm(script, MIB, f"mount -t tmpfs -o size={MIB} none '{tmp_path}' &&")
    assert output == "True 15000\n"


@pytest.mark.parametrize(
    "arguments", ["rows", "(rows, 1)", "model, attributes=True", "[[*rows.values()]] * 2"]
)
def test_value_that_is_no_stream_needs_only_the_disk_space_of_its_file(tmp_path, arguments):
    (disk := tmp_path / "disk").mkdir()
    script = f"""
import os, types, dsm_native as dsm
from dsm_native._values.frozen.build_files import BuildFile
BuildFile.batch_bytes, path = 1 << 14, "{disk}/table"
rows = {{str(n): n for n in range(20_000)}}
model = types.SimpleNamespace(rows=rows)
model.owner = model
def check(value, **options):
    dsm.save_frozen(path, value, **options)
    size = os.path.getsize(path)
    os.unlink(path)
    with open("{disk}/ballast", "wb") as file:
        file.write(bytes({4 * MIB} - size - 16384))
    dsm.save_frozen(path, value, **options)
    os.unlink(path)
    found = dsm.open_frozen(path, build=[value].pop, allow_pickle=True, verify=True, **options)
    print(found.rows == rows if options else found == value)
check({arguments})
"""
    mount = f"mount -t tmpfs -o size={4 * MIB} none '{disk}' &&"
    assert run_in_small_shm(script, MIB, mount) == "True\n"


MEMORY = """
import os, sys, types, numpy as np, dsm_native as dsm
def read_mb():
    lines = [line for line in open("/proc/self/status") if line.startswith(("RssA", "RssS"))]
    return sum(int(line.split()[1]) for line in lines) >> 10
def create_rows():
    return [b"%1000d" % n for n in range(60_000)]
"""


@pytest.mark.parametrize(
    ("value", "options"),
    [
        ("((str(n), n) for n in range(2_000_000))", "stream=dict"),
        ("create_rows()", ""),
        ("dsm.freeze(create_rows())", ""),
        ("(create_rows(), np.ones(8_000_000))", ""),
        ("types.SimpleNamespace(rows=create_rows())", "attributes=True"),
    ],
)
def test_build_needs_little_memory_beside_its_value(path, value, options):
    script = f"""{MEMORY}
def write(*arguments, pwrite=os.pwrite):
    samples.append(read_mb())
    return pwrite(*arguments)
value, os.pwrite = {value}, write
samples = [read_mb()]
dsm.save_frozen(sys.argv[1], value, {options})
print(max(samples[1:]) - samples[0])
"""
    mounts = psutil.disk_partitions(all=True)
    mount = max((it for it in mounts if path.is_relative_to(it.mountpoint)), key=lambda it: it[1])
    if mount.fstype == "tmpfs":
        pytest.skip("the temporary directory is memory")
    assert int(run(script, str(path)).stdout) < 40


@pytest.mark.skipif(FREE_THREADED, reason="its allocator returns memory only after a delay")
def test_build_returns_the_memory_of_a_value_with_cycles(path):
    script = f"""{MEMORY}
def build():
    value = types.SimpleNamespace(rows=create_rows())
    value.itself = value
    return value
before = read_mb()
value = dsm.open_frozen(sys.argv[1], build=build, attributes=True, allow_pickle=True)
print(read_mb() - before)
"""
    assert int(run(script, str(path)).stdout) < 20
