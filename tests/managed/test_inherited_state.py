"""The memory, files and machine code that a forked worker shares with the program."""

from __future__ import annotations

import pytest
from pool_scripts import run

SHARED = """
import ctypes, mmap, types, numpy as np, dsm_native.multiprocessing as mp
from multiprocessing import shared_memory
def create(name):
    return [
        np.frombuffer(mp.RawArray("d", 8))[::-2],
        np.memmap(name, "f8", "w+", offset=4104, shape=4),
        np.ndarray(4, "f8", blocks[name].buf),
        mp.RawArray("d", 4),
        np.frombuffer(mp.RawArray("d", 8), "f8,f8,f8,f8")[1],
    ]
class Model:
    weights = {"anonymous": np.frombuffer(mmap.mmap(-1, 32))}
def advance(cell):
    for array in (*state.deep["arrays"], Model.weights["anonymous"]):
        array[cell] += state.step
    totals["last"].value = state.step
def overwrite(array):
    array[0] = state.step
blocks = {name: shared_memory.SharedMemory(create=True, size=32) for name in ("early", "late")}
state = types.SimpleNamespace(deep={"arrays": create("early")})
totals = {"last": mp.RawValue("i")}
with mp.Pool(2, start_method="fork") as pool:
    state.deep["arrays"] += [*create("late"), np.frombuffer(mp.RawArray("d", 1 << 16))[:4]]
    for state.step in (1, 1, 5, 1):
        pool.map(advance, range(4))
        print(totals["last"].value)
    pool.apply(overwrite, [state.deep["arrays"][0]])
print({float(sum(array)) for array in (*state.deep["arrays"], Model.weights["anonymous"])})
for block in blocks.values():
    block.unlink()
"""


def test_shared_memory_stays_shared_within_a_global_that_changes(tmp_path):
    assert run(tmp_path, SHARED).stdout.split() == ["1", "1", "5", "1", "{32.0}"]


BUFFERS = """
import ctypes, mmap, numpy as np, dsm_native as dsm
class Record(ctypes.Structure):
    _fields_ = [("values", ctypes.c_int * 8)]
def create_class():
    class Config:
        counts = np.frombuffer(mmap.mmap(-1, 8), int)
    return Config
def list_cells():
    return bare, state["view"], Local.counts, state["instance"].counts, record.values
def advance():
    for cell in list_cells():
        cell[0] += state["step"]
    return state["fixed"].readonly, state["fixed"].shape, ctypes.sizeof(Record)
bare, Local = memoryview(mmap.mmap(-1, 8)), create_class()
record = Record.from_buffer(mmap.mmap(-1, 32))
state = {"view": memoryview(mmap.mmap(-1, 64))[8:].cast("d"), "instance": create_class()()}
state["fixed"] = bare.cast("H", (2, 2)).toreadonly()
with dsm.Pool(1, start_method="fork") as pool:
    for state["step"] in (1, 2, 4):
        details = pool.apply(advance)
print(*(int(cell[0]) for cell in list_cells()), *details)
"""


def test_shared_memory_stays_shared_in_memoryviews_local_classes_and_structures(tmp_path):
    assert run(tmp_path, BUFFERS).stdout == "7 7 7 7 7 True (2, 2) 32\n"


LAYOUTS = """
import mmap, multiprocessing, numpy as np, dsm_native as dsm
def advance():
    for view in state["views"]:
        np.asarray(view)[-1] += state["step"]
    return [(view.shape, view.strides, view.readonly) for view in (*state["views"], state["fixed"])]
columns = np.ndarray((2, 3), "f8", mmap.mmap(-1, 48), order="F")
owners = dsm.zeros(4), dsm.zeros((3, 4))[::-1, 1], multiprocessing.RawArray("d", 4), columns
state = {"views": [*map(memoryview, owners), memoryview(mmap.mmap(-1, 8))[::3]]}
state["fixed"] = state["views"][0].toreadonly()
with dsm.Pool(1, start_method="fork") as pool:
    for state["step"] in (1, 2, 4):
        layouts = pool.apply(advance)
print(*(int(np.asarray(view).max()) for view in state["views"]), layouts == advance())
"""


def test_memoryviews_of_every_owner_and_layout_stay_shared(tmp_path):
    assert run(tmp_path, LAYOUTS).stdout == "7 7 7 7 7 True\n"


FORMATS = """
import ctypes, mmap, multiprocessing, dsm_native as dsm
class Packed(ctypes.Structure):
    _pack_, _layout_, _fields_ = 1, "ms", [("flag", ctypes.c_char), ("count", ctypes.c_int)]
def read():
    state["records"][0] = 7
    return state["step"], state["text"][0], state["letters"][1], len(state["private"])
records = multiprocessing.RawArray(Packed, 2)
state = {"text": memoryview(multiprocessing.RawArray("c", b"abc")), "records": memoryview(records)}
state |= {"letters": memoryview(mmap.mmap(-1, 8)).cast("c")[::2], "step": 0}
state["private"] = memoryview((Packed * 4)())[1:]
with dsm.Pool(1, start_method="fork") as pool:
    state["step"] = 1
    print(*pool.apply(read), records[0].flag)
"""


def test_memoryviews_of_characters_and_structures_arrive_and_can_be_indexed(tmp_path):
    found = run(tmp_path, FORMATS)
    assert (found.stdout, found.stderr) == ("1 b'a' 0 15 b'\\x07'\n", "")


VIEWS = """
import resource, numpy as np, dsm_native as dsm
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
def mark(index):
    rows[index][0] += 1
with dsm.Pool(1) as pool:
    for count in (300, 600):
        data = np.memmap("data", int, "w+", shape=(count, 4))
        rows = list(data)
        pool.map(mark, range(count))
        print(data[:, 0].sum())
"""


def test_views_of_a_growing_file_that_is_newer_than_the_pool_share_a_descriptor(tmp_path):
    assert run(tmp_path, VIEWS).stdout == "300\n600\n"


UNREAD = """
import os, numpy as np, dsm_native as dsm
np.arange(1 << 16).tofile("data")
bare = np.memmap("data", int, "r")
nested = {"every other": [np.asarray(bare)[::2]]}
os.truncate("data", 4096)  # reading any later page now raises SIGBUS
def read():
    return int(bare[3]), int(nested["every other"][0][nested["at"]]), bare.flags.writeable
with dsm.Pool(1) as pool:
    for nested["at"] in (1, 2):
        print(*pool.apply(read))
"""


def test_a_mapped_file_is_not_read_to_detect_changes(tmp_path):
    assert run(tmp_path, UNREAD).stdout == "3 2 False\n3 4 False\n"


ARROW = """
import os, numpy as np, pyarrow as pa, dsm_native as dsm
def load(name):
    table = pa.table({"x": np.arange(1 << 16)})
    with pa.ipc.new_file(name, table.schema) as writer:
        writer.write(table)
    table = pa.ipc.open_file(pa.memory_map(name)).read_all()
    return [table, table["x"][10:9000]]
def read():
    return early[0]["x"][3].as_py(), state["early"][1][state["at"]].as_py()
early = load("data")
state = {"early": early[:], "private": pa.array([1, None])}
with dsm.Pool(1, start_method="fork") as pool:
    state["at"] = 0
    print(*pool.apply(read))
    os.truncate("data", 4096)  # reading any later page now raises SIGBUS
    for state["at"] in (1, 2):
        print(*pool.apply(read))
"""


def test_a_file_that_arrow_has_mapped_is_not_read(tmp_path):
    pytest.importorskip("pyarrow")
    assert run(tmp_path, ARROW).stdout == "3 10\n3 11\n3 12\n"


TENSORS = """
import mmap, numpy as np, torch, dsm_native as dsm
def create():
    return torch.from_numpy(np.frombuffer(mmap.mmap(-1, 32)))[1::2]
def advance():
    for tensor in (bare, *state["tensors"]):
        tensor.data[1] += state["step"]
bare = create()
state = {"tensors": [create(), torch.nn.Parameter(create()), torch.zeros(2).share_memory_()]}
with dsm.Pool(1, start_method="fork") as pool:
    for state["step"] in (1, 2, 4):
        pool.apply(advance)
print({tuple(tensor.tolist()) for tensor in (bare, *state["tensors"])})
"""


def test_a_tensor_that_wraps_shared_memory_stays_shared(tmp_path):
    pytest.importorskip("torch")
    assert run(tmp_path, TENSORS).stdout == "{(0.0, 7.0)}\n"


RESET = """
import numpy as np, dsm_native as dsm
large, small = np.zeros(1 << 16), [0]
def heat():
    large[0] += 5
    small[0] += 5
    return int(large[0]), small[0]
with dsm.Pool(2) as pool:
    for node, start in [(0, 0), (0, 20), (0, 0), (1, 20), (0, 0), (0, 0)]:
        large[0] = small[0] = start
        print(*{*pool._submitter.submit(heat, (), {}, node).result()})
    large, small = np.zeros(1 << 16), [0]
    print(*{*pool._submitter.submit(heat, (), {}, 0).result()})
"""


def test_a_global_that_is_reset_loses_the_changes_of_tasks(tmp_path):
    assert run(tmp_path, RESET).stdout.split() == ["5", "25", "5", "25", "5", "10", "5"]


FILES = """
import pathlib, dsm_native as dsm
class Records:
    def __init__(self):
        self.file = open("data", "r+b", 0)
    def __reduce__(self):
        return Records, ()
def use(*given):
    global files
    files = given
def copy(_):
    files[2].write(files[0]["input"].read(1) + files[1].file.read(1))
pathlib.Path("data").write_text("abcdef")
source = open("data", "rb", 0)
source.read(2)
with dsm.Pool(1, use, ({"input": source}, Records(), open("out", "w+b", 0)), 1) as pool:
    pool.map(copy, range(2), 1)
print(open("out").read(), source.tell())
"""


def test_workers_have_their_own_position_in_the_inputs_among_initargs(tmp_path):
    assert run(tmp_path, FILES).stdout == "caca 2\n"


NUMBA = """
import os
os.environ["NUMBA_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "2"
import numba, threadpoolctl, dsm_native as dsm
kernels = {"square": numba.njit(lambda number: number * number)}
kernels["square"](2)
def describe(given):
    blas = [one for one in threadpoolctl.threadpool_info() if one["user_api"] == "blas"]
    threads = {numba.njit(lambda: numba.get_num_threads())()}
    threads |= {one["num_threads"] for one in blas}
    return len(kernels["square"].signatures), len(given.signatures), threads
os.environ["NUMBA_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"
with dsm.Pool(1, start_method="fork") as pool:
    print(*pool.apply(describe, [kernels["square"]]))
"""


def test_a_worker_inherits_machine_code_and_obeys_late_thread_limits(tmp_path):
    pytest.importorskip("numba")
    assert run(tmp_path, NUMBA).stdout == "1 1 {1}\n"


DECLINES = """
import sys, threading, dsm_native as dsm
threading.Thread(target=threading.Event().wait, name="server", daemon=True).start()
for method in ("spawn", "fork", None, None):
    print(method, file=sys.stderr)
    dsm.Pool(1, start_method=method).terminate()
"""


def test_a_pool_that_declines_to_fork_warns_once(tmp_path):
    lines = run(tmp_path, DECLINES).stderr.splitlines()
    warning = lines.pop(3)
    assert lines == ["spawn", "fork", "None", "None"]
    assert all(part in warning for part in ("'server'", "imported modules", "start_method="))
