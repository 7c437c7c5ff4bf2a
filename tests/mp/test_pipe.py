"""`mp.Pipe` gives the results of the standard pipe, also with a standard end on either side."""

import collections
import dataclasses
import datetime
import decimal
import enum
import functools
import itertools
import multiprocessing
import os
import pickle
import random
import socket
import struct
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import connection, reduction
from unittest import mock

import numpy as np
import pytest
from campaigns import choose_seed, length
from processes import TIMEOUT_S, run

from dsm_native import mp

Standard, Ours = connection.Connection, type(mp.Pipe()[0])
BLOCKING_BYTES = 12_000_000  # more than the kernel buffers
DTYPES = ["u1", "?", "i8", "q", "f2", "f4", ">f8", "c16", "M8[s]", "U2", "i2,f8", "O"]
SHAPES = [(), (0,), (3,), (4, 5), (1001,), (16383,), (16384,), (150, 120), (1, 9000), (30, 20, 40)]
both_kinds = pytest.mark.parametrize("duplex", [True, False])


@dataclasses.dataclass
class Box:
    content: object


def connect(sender, receiver, duplex=True):
    reader, writer = mp.Pipe(duplex)
    reader.__class__, writer.__class__ = receiver, sender
    return reader, writer


def transfer(value, reader, writer, receive="recv"):
    with ThreadPoolExecutor(1) as thread, writer:
        received = thread.submit(getattr(reader, receive))
        writer.send(value)
        return received.result()


def list_output(program):
    ended = run(program)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.split()


def generate_array(chance):
    shape = chance.choice(SHAPES)
    dtype = chance.choice(DTYPES if chance.random() < 0.3 else DTYPES[:6])
    array = np.array(np.random.default_rng(chance.getrandbits(32)).integers(0, 99, shape))
    array = array.astype(dtype)
    if shape:
        array = chance.choice([array, array, array.T, array[::2], array[1:], array.T[::-1]])
    array.flags.writeable = chance.random() < 0.8
    return array


def generate(chance, earlier, depth=0):
    def items():
        return [generate(chance, earlier, depth + 1) for _ in range(chance.randrange(5))]

    size = chance.choice([2, 300, 16383, 16384, 70_000])
    leaves = [
        lambda: chance.choice([None, True, -0.0, 7, 2**40, -(2**70), np.float32(2), np.int64(3)]),
        lambda: chance.choice([len, Box, datetime.date(2020, 1, 2), {1, 2}, "\ud800", 1j]),
        lambda: chance.choice([bytes, bytearray])(chance.randbytes(size)),
        lambda: chance.choice("aé€") * size,
        lambda: chance.choice(earlier or [None]),
        *[lambda: generate_array(chance)] * 3,
    ]
    containers = [
        items,
        lambda: (*items(),),
        lambda: dict(enumerate(items())),
        lambda: Box(items()),
    ]
    earlier.append(chance.choice([containers * 6, containers, []][depth] + leaves)())
    if type(earlier[-1]) is list and chance.random() < 0.1:
        earlier[-1].append(earlier[-1])
    return earlier[-1]


def describe(value, seen):
    """Return the contents, types, flags and shared references of a value."""
    if isinstance(value, int | float):
        return repr(value)
    if id(value) in seen:
        return seen[id(value)]
    seen[id(value)] = len(seen)
    if isinstance(value, np.ndarray):
        data = value.tolist() if value.dtype.hasobject else value.tobytes()
        return value.dtype, value.dtype.char, value.shape, value.strides, str(value.flags), data
    if isinstance(value, Box | dict):
        pairs = getattr(value, "__dict__", value).items()
        return type(value), [(key, describe(item, seen)) for key, item in pairs]
    if isinstance(value, list | tuple):
        return type(value), [describe(item, seen) for item in value]
    return type(value), value


@pytest.mark.long
def test_generated_messages_equal_those_of_the_standard_pipe():
    chance = random.Random(choose_seed())
    for number in range(length(300, 5000)):
        value, duplex = generate(chance, []), chance.random() < 0.5
        expected = describe(transfer(value, *multiprocessing.Pipe()), {})
        for kinds in (Ours, Ours), (Ours, Standard), (Standard, Ours):
            is_equal = describe(transfer(value, *connect(*kinds, duplex)), {}) == expected
            assert is_equal, (number, kinds)


@both_kinds
def test_more_arrays_than_one_system_call_takes_have_separate_memory(duplex):
    received = transfer([np.full(2048, number) for number in range(600)], *mp.Pipe(duplex))
    assert all((array == number).all() for number, array in enumerate(received))
    assert {len(array.base) for array in received} == {16384}


def test_frame_is_a_pickle_that_does_not_need_this_package():
    value = [np.arange(9000), b"x" * 20_000]
    frame = transfer(value, *mp.Pipe(), "recv_bytes")
    assert b"dsm_native" not in frame
    assert describe(pickle._loads(frame), {}) == describe(pickle.loads(pickle.dumps(value)), {})


def test_messages_after_a_run_of_pickles_are_intact():
    reader, writer = mp.Pipe()
    for value in [[b"x" * 20_000, collections.deque()]] * 5 + [b"y" * 20_000] * 70:
        writer.send(value)
        assert reader.recv() == value


class Private:
    __slots__ = ("__number",)

    def __init__(self):
        self.__number = 1

    def run(self):
        pass


Color, Pair = enum.Enum("Color", "RED GREEN"), collections.namedtuple("Pair", "left right")


def create_parts():
    """Return a new value of each form that a record has."""
    now, grid = datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), np.ones((2, 3), "u1")
    return [
        *(None, 7, 300, 2**31, -(2**39), 2**50, -(2**71), 0.5, "", str(now), b"", bytes(3)),
        *(kind(range(size)) for kind in (tuple, list, set, bytearray) for size in range(5)),
        *(frozenset(), {}, {1: 2}, {1: 2, 3: 4}, collections.Counter("a"), range(3), len, Box),
        *(now, now.date(), now.time(), now - now, decimal.Decimal(1), uuid.UUID(int=1), *Color),
        *(Box(1), Pair(1, 2), Private(), Private().run, functools.partial(connect, 1)),
        *(np.uint8(1), np.float64(1), grid, grid.T, grid[:, ::2], np.array(True), grid.dtype),
    ]


def assert_frame_is_no_longer_than_the_pickle(value):
    limit, (reader, writer) = len(reduction.ForkingPickler.dumps(value)), mp.Pipe(False)
    assert len(transfer(value, reader, writer, "recv_bytes")) <= limit, value


def test_no_form_of_a_record_makes_a_short_frame_longer():
    columns = [list(column) for column in zip(*(create_parts() for _ in range(40)), strict=True)]
    for column in [*columns, [bytes(17_000), bytes(18_000)], [np.ones(2100) for _ in range(3)]]:
        assert_frame_is_no_longer_than_the_pickle(column[0])
        assert_frame_is_no_longer_than_the_pickle(column)
        assert_frame_is_no_longer_than_the_pickle(column.copy())  # its items may now recur
        for _ in range(5):  # an overrated saving would admit too many of these
            column += [2**31] * 7
            assert_frame_is_no_longer_than_the_pickle(column)


@both_kinds
@pytest.mark.parametrize(
    "value", [None, [2**40] * 50, [2**31] * 9000], ids=["tiny", "short", "long"]
)
def test_pipe_holds_as_many_unread_messages_as_the_standard_one(value, duplex):
    counts = []
    for _, writer in mp.Pipe(duplex), multiprocessing.Pipe(duplex):
        os.set_blocking(writer.fileno(), False)
        counts.append(next(count for count in itertools.count() if attempt(writer.send, value)))
    assert counts[0] >= counts[1]


def attempt(call, *arguments):
    try:
        return call(*arguments)
    except Exception as error:
        return type(error), str(error)


CALLS = {
    "closed": lambda r, w: (w.close(), attempt(w.send, 1), r.close(), r.recv()),
    "direction": lambda r, w: (attempt(r.send, 1), w.recv()),
    "no reader": lambda r, w: (r.close(), attempt(w.send, 1), w.send(np.ones(9000))),
    "no writer": lambda r, w: (w.send(obj=1), w.close(), r.recv(), r.poll(), attempt(r.recv)),
    "unpicklable": lambda r, w: (attempt(w.send, [np.ones(9000), threading.Lock()]), r.poll()),
    "nested": lambda _, w: w.send(functools.reduce(lambda inner, _: [inner], range(10**5), [])),
    "no pickle": lambda r, w: (w.send_bytes(b"?" * 20_000), w.send(1), attempt(r.recv), r.recv()),
    "empty": lambda r, w: (w.send_bytes(b""), w.send_bytes(b""), r.recv_bytes(), attempt(r.recv)),
    "too long": lambda r, w: (w.send_bytes(b"abc"), attempt(r.recv_bytes, 2), r.closed, r.readable),
    "too short": lambda r, w: (w.send_bytes(b"abc"), r.recv_bytes_into(bytearray(2))),
    "strided": lambda _, w: w.send_bytes(memoryview(b"abcd")[::2]),
    "offset": lambda r, w: (w.send_bytes(np.arange(4), 8, 9), r.recv_bytes()),
    "long header": lambda r, w: (os.write(w.fileno(), struct.pack("!iQ", -1, 2) + b"N."), r.recv()),
    "empty and non-blocking": lambda r, _: (os.set_blocking(r.fileno(), False), r.recv()),
    "full": lambda _, w: (os.set_blocking(w.fileno(), False), w.send(bytes(BLOCKING_BYTES))),
    "flags": lambda r, w: (os.get_inheritable(r.fileno()), os.get_blocking(w.fileno())),
}


@both_kinds
@pytest.mark.parametrize("name", CALLS)
def test_call_has_the_standard_result_or_error(name, duplex):
    ours, expected = (attempt(CALLS[name], *one.Pipe(duplex)) for one in (mp, multiprocessing))
    if name == "nested":  # the message may give the depth of the stack
        ours, expected = ours[0], expected[0]
    assert ours == expected


def test_missing_class_raises_the_standard_error_and_costs_one_message(monkeypatch):
    pipes = multiprocessing.Pipe(), mp.Pipe()
    for (_, writer), value in itertools.product(pipes, [Box(np.ones(3000)), 1]):
        writer.send(value)
    monkeypatch.delitem(globals(), "Box")
    expected, ours = ((attempt(reader.recv), reader.recv()) for reader, _ in pipes)
    assert ours == expected


@pytest.mark.parametrize("value", ["x" * 200, "x" * 20_000, np.ones(3000)], ids=len)
def test_truncated_frame_raises_the_standard_error(value):
    frame = transfer(value, *mp.Pipe(), "recv_bytes")
    frame = struct.pack("!i", len(frame)) + frame
    for size in [*range(150), len(frame) - 1]:
        errors = []
        for reader, writer in mp.Pipe(), multiprocessing.Pipe():
            with writer:
                os.write(writer.fileno(), frame[:size])
            errors.append(attempt(reader.recv))
        assert errors[0] == errors[1], size


@both_kinds
def test_sender_that_is_killed_within_a_message_causes_an_error(duplex):
    reader, writer = mp.Pipe(duplex)
    with writer:
        child = mp.get_context("fork").Process(target=writer.send, args=[bytes(BLOCKING_BYTES)])
        child.start()
    assert connection.wait([reader], TIMEOUT_S)
    child.kill()
    child.join()
    with pytest.raises(OSError, match="end of file during message"):
        reader.recv()


@both_kinds
def test_change_of_an_array_during_a_blocked_send_is_not_sent(duplex):
    (reader, writer), array = mp.Pipe(duplex), np.zeros(BLOCKING_BYTES, "u1")
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        pytest.skip("without the GIL, this thread may run before the sender waits")
    with ThreadPoolExecutor(1) as thread, reader:
        thread.submit(writer.send, array)
        assert reader.poll(TIMEOUT_S)
        array[:] = 1
        assert not reader.recv().any()


@both_kinds
def test_short_messages_of_several_threads_do_not_mix(duplex):
    (reader, writer), messages = mp.Pipe(duplex), [(number, "x" * 3000) for number in range(400)]
    with ThreadPoolExecutor(4) as threads, reader:
        threads.map(writer.send, messages)
        assert sorted(reader.recv() for _ in messages) == messages


SIGNALS = """
import signal, numpy as np
from dsm_native import mp

def echo(end):
    signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
    end.send(end.recv())

signal.signal(signal.SIGALRM, lambda *_: None)
(near, far), array = mp.Pipe(), np.arange(3_000_000)
mp.get_context("fork").Process(target=echo, args=[far]).start()
signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
near.send(array)
assert (near.recv() == array).all()

def interrupt(*_):
    if armed:
        raise armed.pop()

armed = []
signal.signal(signal.SIGALRM, interrupt)
for call in near.recv, lambda: near.send(array):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        armed.append(KeyboardInterrupt)
        call()
    except KeyboardInterrupt:
        print("interrupted")
signal.setitimer(signal.ITIMER_REAL, 0)
"""


def test_signals_interrupt_a_transfer_only_if_their_handler_raises():
    assert list_output(SIGNALS) == ["interrupted"] * 2


def test_only_a_large_message_enlarges_the_socket():
    reader, writer = mp.Pipe()
    with socket.socket(fileno=os.dup(writer.fileno())) as copy:
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)
        sizes = []
        for size in 20_000, 80_000:
            writer.send(bytes(size))
            reader.recv()
            sizes.append(copy.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF))
    assert sizes[0] == 100_000 < sizes[1]


@pytest.mark.parametrize("value", [Box(1), np.ones(3000), np.int64(1)], ids=type)
def test_reducer_of_the_forking_pickler_applies(value, monkeypatch):
    transfer(value, *mp.Pipe())
    reducers = reduction.ForkingPickler._extra_reducers
    monkeypatch.setitem(reducers, type(value), lambda _: (str, ("reduced",)))
    assert transfer([value], *mp.Pipe()) == ["reduced"]


class TextPickler:
    dumps = staticmethod(lambda _: b"patched")
    loads = staticmethod(lambda data: str(data, "ascii"))


PATCHES = [
    (connection, "_ForkingPickler", TextPickler),
    (reduction.ForkingPickler, "dumps", lambda _: pickle.dumps("patched")),
    (reduction.ForkingPickler, "loads", lambda _: "patched"),
    (connection._ConnectionBase, "send", lambda end, _: end.send_bytes(pickle.dumps("patched"))),
]


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch[1])
def test_patch_of_the_standard_library_applies(patch, monkeypatch):
    ends = mp.Pipe()
    monkeypatch.setattr(*patch)
    assert transfer(1, *ends) == "patched"


@pytest.mark.parametrize(
    ("patched", "call"),
    [
        ("send", lambda end: end.send("stop")),
        ("recv", lambda end: end.recv()),
        ("_send_bytes", lambda end: end.send_bytes(b"stop")),
        ("_recv_bytes", lambda end: end.recv_bytes(9)),
    ],
)
def test_mock_gets_the_same_arguments_as_with_a_standard_end(patched, call):
    with mock.patch.object(connection.Connection, patched) as method:
        for create in mp.Pipe, connection.Pipe:
            call(create()[0])
    ours, standard = method.call_args_list
    assert ours == standard


def test_end_that_is_sent_through_a_pipe_owns_its_descriptor():
    reader, writer = mp.Pipe(False)
    copy, same = transfer([writer, writer], *mp.Pipe())
    assert (type(copy), copy.readable, same) == (Ours, False, copy)
    for end in writer, copy:
        with end:
            end.send(1)
    assert [attempt(reader.recv) for _ in range(3)] == [1, 1, (EOFError, "")]


ASSIGNED = """
import multiprocessing, multiprocessing.connection
from concurrent.futures import ProcessPoolExecutor
from dsm_native import mp
multiprocessing.Pipe = multiprocessing.connection.Pipe = mp.Pipe
for method in "fork", "spawn", "forkserver":
    near, far = mp.get_context(method).Pipe()
    assert type(far) is type(multiprocessing.Pipe()[0]) is not multiprocessing.connection.Connection
    with ProcessPoolExecutor(1, multiprocessing.get_context(method), far.send, [method]) as pool:
        assert pool.submit(type, far).result() is type(far)
    print(near.recv())
"""


def test_pipe_works_under_the_standard_names_and_in_every_kind_of_child():
    assert list_output(ASSIGNED) == ["fork", "spawn", "forkserver"]


def test_end_reaches_a_worker_of_loky():
    pytest.importorskip("joblib")
    program = """
from joblib.externals.loky import ProcessPoolExecutor
from dsm_native import mp
near, far = mp.Pipe()
with ProcessPoolExecutor(1, initializer=far.send, initargs=["sent"]) as pool:
    pool.submit(int).result()
print(near.recv())
"""
    assert list_output(program) == ["sent"]


CLUSTER_POOL = """
import dsm_native as dsm
from dsm_native import mp

def send_twice(end):
    far.send("global")
    end.send("argument")

near, far = mp.Pipe()
with dsm.Cluster(1) as cluster, dsm.Pool(1, far.send, ["initializer"], cluster=cluster) as pool:
    pool.map(send_twice, [far])
print(near.recv(), near.recv(), near.recv())
"""


def test_end_reaches_a_worker_of_a_cluster():
    assert list_output(CLUSTER_POOL) == ["initializer", "global", "argument"]
