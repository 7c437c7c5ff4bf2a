"""Nodes find the classes and functions of a script or notebook, whether stored or sent."""

from __future__ import annotations

import subprocess
import sys

import pytest
from processes import environment

DEFINITIONS = """
import collections, enum, functools, pickle, sys
from dataclasses import dataclass
import dsm_native as dsm

class Colour(enum.Enum):
    RED = 1
    BLUE = 2

class Size(enum.IntFlag):
    SMALL = 1
    LARGE = 2

@dataclass(frozen=True)
class Order:
    price: float
    colour: Colour = Colour.RED
    class Line:
        amount = 3
    def total(self): return double(self.price)

class Tasks:  # dsm_native has one of that name, where nodes begin
    owner = "the script"

Point = collections.namedtuple("Point", "x y")

def double(number): return 2 * number

@functools.lru_cache
def cached(number): return number + 1

THINGS = [Order(2.0), Order.Line(), Colour.BLUE, Size.SMALL | Size.LARGE, Tasks(), Point(1, 2),
          double, cached, Order, Colour]
"""
EVERY_WAY = """
def look(_):
    here = dsm.current()
    found = [here[str(number)] for number in range(len(THINGS))]
    assert type(found[0]) is Order and found[0] == Order(2.0) and found[0].total() == 4.0
    assert found[1].amount == 3 and found[2] is Colour.BLUE and found[3] == Size(3)
    assert found[4].owner == "the script" and found[5].y == 2 and found[6](4) == 8
    assert found[7](1) == 2 and found[8] is Order and found[9] is Colour
    for thing in (*found, double, Order(1.0)):
        again = pickle.loads(pickle.dumps(thing))
        assert type(again) is type(thing)
    here["back"] = [Order(5.0, Colour.BLUE), double]
    here.queue("back").put(Colour.BLUE)
    return here.queue("there").get(timeout=30), Order(7.0)

def main():
    with dsm.Cluster(nodes=2) as cluster:
        for number, thing in enumerate(THINGS):
            cluster[str(number)] = thing
        cluster.cache("kept")["order"] = Order(3.0)
        cluster.queue("there").put(Order(6.0))
        queued, result = cluster.submit(look, 0).result(timeout=60)
        assert queued == Order(6.0) and result == Order(7.0), (queued, result)
        assert cluster["back"] == [Order(5.0, Colour.BLUE), double]
        assert cluster.queue("back").get(timeout=30) is Colour.BLUE
        read = cluster.submit(lambda _: dsm.current().cache("kept")["order"].total(), 0)
        print(read.result(timeout=60))
"""


def run_script(source, *arguments, how="file", folder=None, status=0):
    """Return the script's output when run as a file, by `python -c`, or from standard input."""
    command, options = [sys.executable], {}
    if how == "file":
        (folder / "script.py").write_text(source)
        command.append(str(folder / "script.py"))
    elif how == "-c":
        command += ["-c", source]
    else:
        command.append("-")
        options["input"] = source
    done = subprocess.run(
        [*command, *arguments],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        **options,
    )
    assert done.returncode == status, done.stderr
    return done.stdout.strip() if status == 0 else done.stderr


@pytest.mark.sampled(2)
@pytest.mark.parametrize("how", ["file", "-c", "stdin"])
@pytest.mark.parametrize("guard", ["if __name__ == '__main__': main()", "main()"])
def test_script_definitions_work_everywhere_and_in_both_directions(tmp_path, how, guard):
    source = DEFINITIONS + EVERY_WAY + guard
    assert run_script(source, how=how, folder=tmp_path) == "6.0"


def test_waiting_task_sees_definitions_that_are_stored_meanwhile(tmp_path):
    source = (
        DEFINITIONS
        + """
def take(count):
    queue = dsm.current().queue("orders")
    return sum(queue.get(timeout=60).total() for _ in range(count))

def feed(name, price): dsm.attach(name).queue("orders").put(Order(price))

if __name__ == "__main__":
    import multiprocessing
    with dsm.Cluster(nodes=1) as cluster:
        sum_ = cluster.submit(take, 2)
        cluster.queue("orders").put(Order(1.0))
        child = multiprocessing.get_context("spawn").Process(target=feed, args=(cluster.name, 2.0))
        child.start()
        print(sum_.result(timeout=60))
        child.join()
"""
    )
    assert run_script(source, folder=tmp_path) == "6.0"


SHOP = """
import sys, dsm_native as dsm
class Order:
    def total(self): return {total}
def total(_): return dsm.current()["order"].total()
cluster = dsm.open(sys.argv[1], nodes=1, linger=60)
if "order" not in cluster: cluster["order"] = Order()
print(cluster.submit(total, 0).result(timeout=60))
cluster.close()
"""


def test_tasks_see_the_script_as_it_is_now(tmp_path, name):
    """They do not see the older run of the script that stored the object."""
    for total in (1, 2):
        assert run_script(SHOP.format(total=total), name, folder=tmp_path) == str(total)
    other = run_script(
        "import sys, dsm_native as dsm\n"
        "dsm.open(sys.argv[1]).submit(lambda _: dsm.current()['order'], 0).result(timeout=60)",
        name,
        how="-c",
        status=1,
    )
    assert "move the class to a module" in other
    subprocess.run(
        [sys.executable, "-m", "dsm_native", "stop", name], env=environment(), check=True
    )


def test_definition_that_cannot_be_sent_is_explained(tmp_path):
    source = """
import threading, dsm_native as dsm
lock = threading.Lock()
class Account:
    def pay(self):
        with lock: return 1
def look(_): return type(dsm.current()["account"]).__name__
if __name__ == "__main__":
    with dsm.Cluster(nodes=1) as cluster:
        cluster["account"] = Account()
        assert cluster["account"].pay() == 1
        cluster.submit(look, 0).result(timeout=60)
"""
    told = run_script(source, folder=tmp_path, status=1)
    assert "UsageError" in told
    assert "'Account'" in told
    assert "global 'lock'" in told
    assert "put it into a module" in told


INITIALIZED = """
import multiprocessing, threading, dsm_native as dsm
model, kept, calls, factor = None, {}, None, 1
class Worker:
    size = None
class Item:
    def look(self): return model, lock.locked()
class Refused(Exception):
    def look(self): return lock
def begin(given):
    global model, lock, calls
    model, lock, calls = given, threading.Lock(), 0
    kept["model"] = Worker.size = given
def look(): return model, kept, Worker.size
def count(_):
    global calls
    calls += 1
def forks():
    with multiprocessing.get_context("fork").Pool(1, begin, (9,)) as children:
        return children.apply(look)
def scaled(): return model * factor
def refuse(): raise Refused

with dsm.Cluster(nodes=1) as cluster:
    pool = dsm.Pool(1, begin, (5,), cluster=cluster)
    cluster["worker"] = Worker()
    assert pool.apply(lambda: dsm.current()["worker"].size) == 5
    assert pool.apply(look) == (5, {"model": 5}, 5)
    assert pool.map(lambda item: item.look(), [Item()] * 3) == [(5, False)] * 3
    assert type(pool.apply(Item)) is Item  # the lock stays there
    pool.map(count, range(7))
    assert pool.apply(lambda: calls) == 7
    other = cluster.executor(initializer=begin, initargs=(6,))
    assert type(other.submit(refuse).exception()) is Refused
    for factor in (1, 2, 1):
        assert (pool.apply(scaled), other.submit(scaled).result()) == (5 * factor, 6 * factor)
        assert (pool.apply(look)[2], other.submit(look).result()[2]) == (5, 6)
    assert cluster.submit(forks).result() == (9, {"model": 9}, 9)
    print(cluster.submit(look).result(), look())
"""


def test_tasks_see_the_globals_of_their_initializer(tmp_path):
    assert run_script(INITIALIZED, folder=tmp_path) == "(None, {}, None) (None, {}, None)"


RETURNED = """
import dataclasses, functools, typing, dsm_native as dsm
rate = 1
class Order:
    made = 0
    def rate(self): return rate
class Refused(Exception):
    def rate(self): return rate
@dataclasses.dataclass(slots=True)
class Slotted:
    size: int
def refuse(): raise Refused
class Named(typing.NamedTuple):
    size: int
@functools.singledispatch
def depth(value): return 0
@depth.register
def _(value: list): return 1 + depth(value[0])

with dsm.Cluster(nodes=1) as cluster:
    order, refused = cluster.submit(Order), cluster.submit(refuse)
    Order.made, rate = 7, 2
    assert cluster.submit(Named, 3).result() == Named(3)
    print(order.result().rate(), refused.exception().rate(), Order.made)
    print(cluster.submit(Slotted, 3).result(), cluster.map(depth, [0, [[0]]]))
"""


def test_result_matches_its_class_and_does_not_change_it(tmp_path):
    assert run_script(RETURNED, folder=tmp_path) == "2 2 7\nSlotted(size=3) [0, 2]"


CHANGED = """
import enum, dsm_native as dsm
rate = 1
class Order:
    size = 1
    def rate(self): return rate
class Planet(enum.Enum):
    EARTH = 6, 7
    def __init__(self, mass, radius): self.mass = mass
def look(): return dsm.current()["order"].rate(), Order.size
def shown(): return str(rate)

with dsm.Cluster(nodes=1) as cluster:
    cluster["order"] = Order()
    for rate in (5, 6, 5, 6, 5, 0.0, -0.0):
        Order.size = rate
        assert cluster.submit(look).result() == (rate, rate)
        assert cluster.submit(shown).result() == str(rate)
    print(cluster.submit(lambda planet: planet.mass, Planet.EARTH).result())
"""


def test_a_class_is_as_it_was_when_the_task_was_submitted(tmp_path):
    assert run_script(CHANGED, folder=tmp_path) == "6"


REBOUND = """
import dsm_native as dsm
rate = 1
def taxed(price): return rate * price
class Order:
    def total(self): return taxed(10)
def look(): return dsm.current()["order"].total(), dsm.current()["taxed"](1)

with dsm.Cluster(nodes=1) as cluster:
    cluster["order"], cluster["taxed"] = Order(), taxed
    print(cluster.submit(look).result())
    rate = 2
    print(cluster.submit(look).result())
    Order.total = lambda self: 0
    print(cluster.submit(look).result())
    Order.name = lambda self: self.total()
    print(cluster.submit(lambda: dsm.current()["order"].name()).result())
    sent = dsm._tasks.shipping.script.renewed
    total = "no global of theirs"
    print(cluster.submit(look).result(), dsm._tasks.shipping.script.renewed - sent)
"""


def test_stored_object_uses_the_current_globals_and_methods(tmp_path):
    assert run_script(REBOUND, folder=tmp_path) == "(10, 1)\n(20, 2)\n(0, 2)\n0\n(0, 2) 0"


def test_a_function_can_be_pickled_although_another_task_has_brought_it_too():
    source = """
import pickle, dsm_native as dsm
def helper(): return 1
def calls(): return helper()
def pickles(): return pickle.loads(pickle.dumps(helper)) is helper
with dsm.Cluster(nodes=1) as cluster:
    print([cluster.submit(task).result() for task in (pickles, calls, pickles)])
"""
    assert run_script(source, how="-c") == "[True, 1, True]"


def test_a_module_of_the_former_working_directory_is_found(tmp_path, monkeypatch):
    (tmp_path / "prices.py").write_text("def price(): return 7")
    monkeypatch.chdir(tmp_path)
    source = """
import os, prices, dsm_native as dsm
os.chdir("/")
with dsm.Cluster(nodes=1) as cluster: print(cluster.submit(prices.price).result())
"""
    assert run_script(source, how="-c") == "7"


def test_a_node_s_main_has_the_file_of_the_script_or_none(tmp_path):
    source = """
import sys, dsm_native as dsm
def file(): return getattr(sys.modules["__main__"], "__file__", None)
with dsm.Cluster(1, stripes=64) as cluster: assert cluster.submit(file).result() == file()
"""
    (tmp_path / "script.py").write_text(source)
    for words in (["script.py"], ["-m", "script"], ["-c", source]):
        subprocess.run([sys.executable, *words], env=environment(), cwd=tmp_path, check=True)


def test_a_class_may_hold_its_own_bound_method():
    """pydantic's models with a validator do."""
    source = """
import multiprocessing.reduction, dsm_native as dsm
class Item:
    @classmethod
    def check(cls, number): return cls.__name__, number
Item.validators = [Item.check]
def validate(number): return Item.validators[0](number)
with dsm.Cluster(1, stripes=64) as cluster:
    print(cluster.map(validate, [1]), cluster.map(Item.check, [2]))
"""
    assert run_script(source, how="-c") == "[('Item', 1)] [('Item', 2)]"


def test_a_bound_class_method_in_a_result_is_the_callers_own():
    source = """
import dsm_native as dsm
class Job:
    def __init__(self): self.step = Job.scale
    @classmethod
    def scale(cls): return SCALE
def create():
    import multiprocessing.reduction
    return Job()
SCALE = 1
with dsm.Cluster(1, stripes=64) as cluster:
    job, SCALE = cluster.submit(create).result(), 5
    print(job.step == Job.scale, job.step())
"""
    assert run_script(source, how="-c") == "True 5"
