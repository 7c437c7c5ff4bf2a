"""The same scripts print the same lines with a standard pool and with ours."""

from __future__ import annotations

import re
from importlib.util import find_spec

import pytest
from pool_scripts import run

STANDARD = "import multiprocessing\nPool = multiprocessing.get_context({!r}).Pool\n"
OURS = "from dsm_native.multiprocessing import Pool\n"
SPAWNING = OURS + "import functools\nPool = functools.partial(Pool, start_method='spawn')\n"


def compare(tmp_path, source, method, starts=(SPAWNING,), warning=""):
    expected = run(tmp_path / "standard", STANDARD.format(method) + source).stdout
    assert expected
    for number, start in enumerate(starts):
        found = run(tmp_path / f"ours{number}", start + source)
        assert found.stdout == expected, found.stderr
        assert re.fullmatch(warning, found.stderr)


TOP_LEVEL = """
import codecs, collections, copyreg, dataclasses, decimal, enum, functools
import sqlite3, threading, warnings
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
warnings.simplefilter("error", UserWarning)
codecs.register_error("star", lambda error: ("*", error.end))
MISSING, local, calls = object(), threading.local(), []
database = sqlite3.connect(":memory:")
Point = collections.namedtuple("Point", "x y")
connection = None

class Color(enum.Enum):
    RED = 1

class Refused(Exception):
    pass

class Plugin:
    known, lock = {}, threading.Lock()
    def __init_subclass__(cls):
        Plugin.known[cls.__name__] = cls

@dataclasses.dataclass
class Csv(Plugin):
    name: str

def locked(function):
    lock = threading.Lock()
    @functools.wraps(function)
    def call(*args):
        with lock:
            return function(*args)
    return call

@functools.singledispatch
def describe(value):
    return "other"

@describe.register
def _(value: Csv):
    return "csv"

def options(_):
    try:
        warnings.warn("careful")
    except UserWarning:
        rounded = decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
        return rounded, "\\xe9".encode("ascii", "star")

@locked
def unpicklable(_):
    local.seen = True
    return database.execute("select 7").fetchone()

def identity(value, default=MISSING):
    return default is MISSING, type(value) is Plugin.known["Csv"], describe(value), eval("Color(1)")

def count(number):
    calls.append(number)
    return len(calls)

def connect():
    global connection
    connection = "open"

def echo(value):
    return value, connection

def refuse(_):
    raise Refused("no")

if __name__ == "__main__":
    with Pool(1, connect) as pool:
        print(pool.map(options, [0]), pool.map(unpicklable, [0]), pool.apply(identity, [Csv("a")]))
        print(pool.map(count, [1, 2]), pool.apply(count, [3]), [*pool.imap(count, [4])])
        values = [Point(1, 2), Color.RED, Csv("b")]
        print([value for value, _ in pool.map(echo, values)] == values, pool.apply(echo, [1]))
        try:
            pool.map(refuse, [0])
        except Refused as error:
            print("refused", error)
    with Pool(1, maxtasksperchild=1) as pool:
        print(pool.map(options, [0, 1], 1), pool.map(count, [1, 2], 1))
"""

GENERATORS = """
import multiprocessing, operator, random, threading
from random import random as uniform
from numpy.random import default_rng, rand

class Simulation:
    common = random.Random()
    def __init__(self):
        self.generator = default_rng()

plain, generator, simulation = random.Random(), default_rng(), Simulation()
seeded = random.Random(5)

def draw(_):
    sources = plain, generator, simulation.generator, Simulation.common
    return [uniform(), rand(), *(source.random() for source in sources)]

def repeat(_):
    return seeded.random(), multiprocessing.parent_process().is_alive()

if __name__ == "__main__":
    generator.random(), seeded.random()
    with Pool(1, maxtasksperchild=2) as pool:
        print(pool.apply(repeat, [0]), seeded.random(), pool.apply(repeat, [0]))
        draws = pool.map(draw, range(3), 1)
        print([len(set(numbers)) for numbers in zip(*draws)])
        errors, lock = [], threading.Lock()
        pool.apply_async(id, [lock], error_callback=errors.append).wait()
        pool.map_async(id, [1, lock], error_callback=errors.append).wait()
        results = pool.imap(operator.neg, [lock, 2])
        try:
            next(results)
        except TypeError as error:
            print([type(one) for one in (*errors, error)], next(results))
"""

UNDER_THE_GUARD = """
import functools
from multiprocessing import current_process
settings, SCALE = {}, 1

class Model:
    bias = 0
    def predict(self, x):
        return x * SCALE + self.bias + settings["offset"]

@functools.lru_cache
def helper():
    return late

def work(x):
    return Model().predict(x), helper()

if __name__ == "__main__":
    settings["offset"], SCALE, Model.bias, late = 100, 2, 10, "late"
    class Inner(Model):
        pass
    def inner(model):
        return model.predict(1), Inner(), current_process().name != "MainProcess"
    with Pool(1) as pool:
        print(pool.map(work, [1, 2]), pool.map(Model().predict, [3]))
        value, model, elsewhere = pool.apply(inner, [Inner()])
        print(value, type(model) is Inner, elsewhere)
"""

LOGS = """
import logging, logging.handlers, sys
log = logging.getLogger(__name__)
top = logging.getLogger("top.level")
top.addHandler(logging.FileHandler("top.log"))

def work(number):
    log.info("script %d", number)
    top.error("top %d", number)
    logging.getLogger("app.part").debug("part %d", number)
    try:
        1 / 0
    except ZeroDivisionError:
        logging.getLogger("app").exception("failed")

if __name__ == "__main__":
    log.setLevel("INFO")
    log.addHandler(logging.FileHandler("script.log"))
    logging.getLogger("app").setLevel("DEBUG")
    logging.getLogger("app").addHandler(logging.handlers.RotatingFileHandler("app.log"))
    with Pool(1) as pool:
        pool.map(work, range(2))
    for name in ("script", "top", "app"):
        print([line for line in open(name + ".log") if not line.startswith(" ")])
"""

LOGURU = """
from loguru import logger
bound = logger.bind(job="a")

def work(number):
    logger.debug("hidden")
    bound.log("NOTE", "item {} {{}}", number)

if __name__ == "__main__":
    logger.remove()
    logger.level("NOTE", 25)
    logger.add("out.log", level="INFO", format="{name} {function} {level} {extra} {message}")
    with Pool(1) as pool:
        pool.map(work, range(2))
    print(open("out.log").read())
"""

TQDM = """
from tqdm import tqdm

def is_free(_):
    lock = tqdm.get_lock().locks[0]
    return lock.acquire(False) and not lock.release()

if __name__ == "__main__":
    with Pool(1, tqdm.set_lock, [tqdm.get_lock()]) as pool:
        print(pool.map(is_free, [0]))
        with tqdm.get_lock():
            print(pool.map(is_free, [0]))
"""

TORCH = """
import torch

def fill(output, private, index):
    output[index] = index + 1
    private += 1

def train(_):
    with torch.no_grad():
        model.weight += 1

if __name__ == "__main__":
    output, private = torch.zeros(2, 3).share_memory_(), torch.zeros(1)
    model = torch.nn.Linear(1, 1)
    model.share_memory().weight.data.zero_()
    with Pool(1) as pool:
        pool.starmap(fill, [(output[1], private.numpy(), index) for index in range(3)])
        pool.map(train, range(2))
    print(output.tolist(), private.tolist(), model.weight.tolist())
"""


def needs(module, *values, marks=()):
    skip = pytest.mark.skipif(not find_spec(module), reason=f"{module} is not installed")
    return pytest.param(*values, marks=[skip, *marks], id=module)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("source", "method"),
    [
        pytest.param(TOP_LEVEL, "spawn", id="top level"),
        pytest.param(GENERATORS, "spawn", id="random generators and unpicklable arguments"),
        pytest.param(UNDER_THE_GUARD, "fork", id="under the guard"),
        pytest.param(LOGS, "fork", id="logging"),
        needs("loguru", LOGURU, "fork"),
        needs("tqdm", TQDM, "fork"),
        needs("torch", TORCH, "fork", marks=[pytest.mark.long]),
    ],
)
def test_a_script_prints_the_same(tmp_path, source, method):
    if method == "fork":
        compare(tmp_path, source, method, (OURS, SPAWNING))
    else:
        compare(tmp_path, source, method, (OURS,), "Pool does not fork, because the global .*\n")


CHANGES = """
import threading
factor = 1
def scale(x):
    return x * factor
def guarded(_):
    return lock
if __name__ == "__main__":
    lock = threading.Lock()
    with Pool(1) as pool:
        for factor in (2, 3, 2):
            print(pool.apply(scale, [1]), pool.apply(lambda: scale(10)))
        print(pool.apply(lambda: lambda: factor)())
        try:
            pool.apply(guarded, [0])
        except NameError as error:
            print("cannot be pickled" in error.__notes__[0])
"""


def test_workers_follow_changes_of_globals(tmp_path):
    assert run(tmp_path, SPAWNING + CHANGES).stdout.split() == [
        "2",
        "20",
        "3",
        "30",
        "2",
        "20",
        "2",
        "True",
    ]


UNGUARDED = """
import random
from random import randrange
def draw(_):
    return randrange(1 << 60), seeded.random()
seeded = random.Random(1)
with Pool(1) as pool:
    drawn, copied = pool.apply(draw, [0])
    print(drawn != randrange(1 << 60), copied == seeded.random())
    try:
        pool.map(abs, [1], -1)
    except ValueError as error:
        print("chunksize=-1" in str(error))
"""


def test_an_imported_random_function_uses_the_generator_of_the_worker(tmp_path):
    assert run(tmp_path, OURS + UNGUARDED).stdout.split() == ["True"] * 3


ELSEWHERE = """
import multiprocessing, pickle
class Item:
    pass
def echo(item):
    return item
def use(pool):
    print(type(pool.apply(echo, [Item()])) is Item, multiprocessing.current_process().name)
def nested(item):
    with multiprocessing.get_context("fork").Pool(1) as inner:
        return inner.apply(echo, [item])
if __name__ == "__main__":
    with Pool(1) as pool:
        use(pickle.loads(pickle.dumps(pool)))
        child = multiprocessing.get_context("spawn").Process(target=use, args=[pool], name="child")
        child.start()
        child.join()
        print(type(pool.apply(nested, [Item()])) is Item)
"""


def test_other_processes_can_use_the_pool_of_a_guarded_script(tmp_path):
    printed = run(tmp_path, OURS + ELSEWHERE).stdout.splitlines()
    assert sorted(printed) == ["True", "True MainProcess", "True child"]


ONCE = """
import os
os.mkdir("output")
def work(x):
    return x + 1
if {}:
    with Pool(1) as pool:
        print(pool.map(work, [1]))
"""


@pytest.mark.parametrize("guard", ["__name__ == '__main__'", "True"])
def test_a_top_level_that_cannot_run_twice_still_works(tmp_path, guard):
    done = run(tmp_path, SPAWNING + ONCE.format(guard))
    assert done.stdout == "[2]\n"
    assert ("FileExistsError" in done.stderr) == (guard != "True")


OUTPUT = """
import logging, os, pathlib
logging.basicConfig(filename="log", filemode="w", format="%(message)s")
table, notes = open("table", "w"), pathlib.Path("notes").open("w")
print("header", file=table, flush=True)
def work(x):
    with open("scratch", "w") as file:
        file.write("ab"[:x])
    return open("scratch").read(), type(open).__name__
if __name__ == "__main__":
    for turn in (2, 1):
        logging.warning(turn)
        print(turn, file=table, flush=True)
        print(turn, file=notes, flush=True)
        with Pool(1) as pool:
            print(pool.map(work, [turn]))
    print([open(name).read() for name in ("log", "table", "notes")])
"""


def test_workers_do_not_truncate_the_files_that_the_script_writes(tmp_path):
    compare(tmp_path, OUTPUT, "fork")


DIRECTORY = """
import os
os.makedirs("output", exist_ok=True)
os.chdir("output")
def work(_):
    return os.getcwd()
if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.map(work, [1]) == [os.getcwd()])
"""


def test_a_relative_chdir_at_the_top_level_applies_once(tmp_path):
    compare(tmp_path, DIRECTORY, "fork")


SHARED = """
import sys, dsm_native as dsm
counts = dsm.open(sys.argv[1]).region("counts")
counts["n"] = 0
def work(_):
    counts.add("n")
if __name__ == "__main__":
    counts.add("n", 100)
    with dsm.Pool(2, start_method="spawn") as pool:
        pool.map(work, range(4))
    print(counts["n"])
"""


def test_workers_do_not_repeat_top_level_writes_to_a_cluster(tmp_path, name):
    assert run(tmp_path, SHARED, "script.py", name).stdout == "104\n"


QUEUE = """
import sys, dsm_native as dsm
jobs = dsm.open(sys.argv[1]).queue("jobs")
jobs.put(1)
if __name__ == "__main__":
    dsm.Pool(1, start_method="spawn").terminate()
    print(jobs.qsize())
"""


def test_workers_do_not_fill_a_queue_again(tmp_path, name):
    assert run(tmp_path, QUEUE, "script.py", name).stdout == "1\n"


MAIN_MODULE = """
def work():
    import __main__
    return __name__, vars(__main__) is globals(), __spec__.name
if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.apply(work))
"""


def test_the_top_level_runs_in_the_main_module_of_a_worker(tmp_path):
    printed = run(tmp_path, SPAWNING + MAIN_MODULE, "-m", "script").stdout
    assert printed == "('__mp_main__', True, 'script')\n"


def test_coverage_counts_the_lines_that_workers_run(tmp_path):
    pytest.importorskip("coverage")
    (tmp_path / ".coveragerc").write_text(
        "[run]\nconcurrency=multiprocessing\ninclude=./script.py\n"
    )
    source = OURS + ONCE.replace('os.mkdir("output")', "").format("__name__ == '__main__'")
    for words in (["run", "script.py"], ["combine"], ["report", "--format=total"]):
        done = run(tmp_path, source, "-m", "coverage", *words)
    assert done.stdout == "100\n"
