"""Ordinary scripts give the same output and files after a search and replace of the package."""

from __future__ import annotations

import pytest
from pool_scripts import run

# The standard pool forks by default only before Python 3.14.
FORK = "import multiprocessing as standard\nstandard.set_start_method('fork')\n"

SCRIPTS = {
    "empties its output folder": """
import os, shutil
from multiprocessing import Pool
shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
print("started")
def write(name):
    with open(f"out/{name}", "w") as file:
        file.write(name * 3)
if __name__ == "__main__":
    for names in ("ab", "cd"):
        with Pool(2) as pool:
            pool.map(write, names)
""",
    "has no guard and redefines a function": """
from multiprocessing import Pool
for power in (2, 3):
    def work(x):
        return x ** power
    with Pool(2) as pool:
        print(pool.map(work, range(4)))
""",
    "keeps its guard in a variable": """
import decimal
from multiprocessing import Pool
decimal.getcontext().prec = 3
IS_MAIN = __name__ == "__main__"
def third(x):
    return decimal.Decimal(x) / 3
if IS_MAIN:
    with Pool(1) as pool:
        print(pool.map(third, [1, 2]))
""",
    "configures modules in main": """
import argparse, csv, os, string
import multiprocessing as mp
def work(_):
    return args.size, os.environ["MODE"], string.digits, csv.get_dialect("ours").delimiter
def main():
    global args
    parser = argparse.ArgumentParser()
    parser.add_argument("--size", default=7)
    args = parser.parse_args()
    os.environ["MODE"], string.digits = "fast", "01"
    csv.register_dialect("ours", delimiter=";")
    with mp.Pool(2) as pool:
        print(pool.map(work, range(2)))
if __name__ == "__main__":
    main()
""",
    "appends to a journal at its start and exit": """
import atexit, tempfile, os
from multiprocessing import Pool
def note(text):
    with open("journal", "a") as file:
        print(text, file=file)
note("start")
atexit.register(note, "exit")
scratch = tempfile.TemporaryDirectory()
if __name__ == "__main__":
    pool = Pool(1)
    pool.map(note, ["a", "b"])
    pool.close()
    pool.join()
    print(os.path.isdir(scratch.name))
""",
    "has unflushed output": """
from multiprocessing import Pool
if __name__ == "__main__":
    print("header")
    with open("table.csv", "w") as table, Pool(2) as pool:
        table.write("x\\n")
        for x in pool.imap(abs, range(-3, 0)):
            table.write(f"{x}\\n")
""",
    "logs to a new file": """
import logging
from multiprocessing import Pool
logging.basicConfig(filename="log", filemode="w", level="INFO", format="%(name)s %(message)s")
log = logging.getLogger(__name__)
def work(x):
    log.info("item %d", x)
if __name__ == "__main__":
    log.info("before")
    with Pool(1) as pool:
        pool.map(work, range(2))
    log.info("after")
    print("done")
""",
    "counts with a lock and a value": """
from multiprocessing import Lock, Pool, Value
def begin(*given):
    global lock, total
    lock, total = given
def add(x):
    with lock:
        total.value += x
if __name__ == "__main__":
    counter = Value("i", 0)
    with Pool(2, begin, (Lock(), counter)) as pool:
        pool.map(add, range(50))
    print(counter.value)
""",
    "fills a numpy view of a shared array twice": """
import numpy as np
from multiprocessing import Pool, RawArray
grid = np.frombuffer(RawArray("d", 4))
def fill(index):
    grid[index] += index
if __name__ == "__main__":
    with Pool(2) as pool:
        for _ in range(2):
            pool.map(fill, range(4))
            print(grid)
""",
    "puts its own class into a queue": """
from dataclasses import dataclass
from multiprocessing import Pool, Queue
@dataclass
class Report:
    item: int
reports = Queue()
def work(x):
    reports.put(Report(x))
if __name__ == "__main__":
    with Pool(1) as pool:
        pool.map(work, [4])
        print(reports.get(timeout=60) == Report(4))
""",
    "uses a manager": """
from multiprocessing import Manager, Pool
def work(squares, x):
    squares[x] = x * x
if __name__ == "__main__":
    with Manager() as manager, Pool(2) as pool:
        squares = manager.dict()
        pool.starmap(work, [(squares, x) for x in range(4)])
        print(sorted(squares.items()))
""",
    "uses shared memory": """
from multiprocessing import Pool
from multiprocessing.shared_memory import SharedMemory
def work(name):
    memory = SharedMemory(name)
    memory.buf[0] = 9
    memory.close()
if __name__ == "__main__":
    memory = SharedMemory(create=True, size=1)
    with Pool(1) as pool:
        pool.apply(work, [memory.name])
    print(memory.buf[0])
    memory.close()
    memory.unlink()
""",
    "fills a cache in its initializer": """
from multiprocessing import Pool
cache = {}
def load():
    cache["model"] = 10
def begin(scale):
    load()
    cache["scale"] = scale
def work(x):
    return cache["scale"](cache["model"] + x)
if __name__ == "__main__":
    with Pool(2, begin, [lambda x: 2 * x], maxtasksperchild=1) as pool:
        print(pool.map(work, range(4), 1))
""",
    "reads a large table with a sentinel": """
from multiprocessing import Pool
class Entry:
    def __init__(self, number):
        self.number = number
    def scaled(self):
        return self.number * SCALE
MISSING = object()
def look_up(key):
    return table[key] is MISSING or table[key].scaled()
if __name__ == "__main__":
    SCALE, table = 2, {str(n): Entry(n) for n in range(30_000)} | {"gap": MISSING}
    with Pool(2) as pool:
        print(pool.map(look_up, ["7", "gap"]))
""",
    "generates its data with a seed": """
import random
from multiprocessing import Pool
random.seed(1)
generator = random.Random(2)
print("once")
def draw(_):
    return random.random()
if __name__ == "__main__":
    with Pool(1, maxtasksperchild=1) as pool:
        print(len(set(pool.map(draw, range(3), 1))), generator.random(), random.random())
""",
    "raises its own exception": """
from multiprocessing import Pool
class Invalid(ValueError):
    pass
def check(x):
    if x == 2:
        raise Invalid(x)
    return x
if __name__ == "__main__":
    with Pool(2) as pool:
        for result in [pool.apply_async(check, [x]) for x in range(3)]:
            try:
                print(result.get(60))
            except Invalid as error:
                print(repr(error), type(error).__module__)
""",
    "pickles its own classes to files": """
import enum, pickle, typing
from multiprocessing import Pool
class Kind(enum.Enum):
    A = 1
class Row(typing.NamedTuple):
    kind: "Kind"
def save(name):
    with open(name, "wb") as file:
        pickle.dump(Row(Kind.A), file)
    return typing.get_type_hints(Row)
if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.map(save, ["row.pickle"]) == [{"kind": Kind}])
""",
    "maps methods and decorated functions": """
import functools
from multiprocessing import Pool
@functools.cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
class Job:
    offset = 1
    def run(self, x):
        return self.helper(x) + self.offset
    @staticmethod
    def helper(x):
        return fibonacci(x)
if __name__ == "__main__":
    Job.offset = 5
    with Pool(2) as pool:
        for call in (fibonacci, Job().run, Job.helper, functools.partial(Job.run, Job())):
            print(pool.map(call, [10, 20]))
""",
    "takes a file lock and changes its folder": """
import fcntl, os, subprocess
from multiprocessing import Pool
only_instance = open("lock", "w")
fcntl.flock(only_instance, fcntl.LOCK_EX)
os.mkdir("work")
os.chdir("work")
def touch(name):
    return subprocess.call(["touch", name])
if __name__ == "__main__":
    with Pool(2) as pool:
        print(pool.map(touch, "ab"))
""",
    "imports from submodules": """
import multiprocessing.dummy.connection
from multiprocessing.connection import wait
from multiprocessing.managers import BaseManager
from multiprocessing.pool import AsyncResult, Pool, ThreadPool
from multiprocessing.synchronize import Lock
def work(x):
    with ThreadPool(2) as threads:
        return threads.map(abs, [x, -x])
if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.map(work, [1]), [one.__module__ for one in (wait, BaseManager, Lock)])
""",
}


def outcome(folder, source):
    done = run(folder, source)
    paths = [path for path in folder.rglob("*") if path.is_file() and path.name != "script.py"]
    return done.stdout, done.stderr, {path.relative_to(folder): path.read_bytes() for path in paths}


@pytest.mark.sampled(7)
@pytest.mark.parametrize("title", SCRIPTS)
def test_output_and_files_equal_those_of_the_standard_pool(tmp_path, title):
    expected = outcome(tmp_path / "standard", FORK + SCRIPTS[title])
    ours = SCRIPTS[title].replace("multiprocessing", "dsm_native.multiprocessing")
    assert outcome(tmp_path / "ours", ours) == expected
    assert expected[0]
