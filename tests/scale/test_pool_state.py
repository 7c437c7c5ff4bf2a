"""A call of a `HostsPool` has the rule of nodes. Unchanged functions and data stay on the hosts."""

from __future__ import annotations

import collections
import gc
import logging
import mmap
import os
import random
import signal
import subprocess
import sys
import time
import traceback
import weakref
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from dask_hosts import shared_host
from processes import eventually

import dsm_native as dsm
from dsm_native.scale import HostsExecutor, HostsPool
from dsm_native.scale._value_store import RECENT_MAX

SCRIPT = """
import abc, dataclasses, enum, functools, logging, os, typing, weakref
import numpy as np

DATA, TABLE = np.ones(200_000), {number: [number] for number in range(20_000)}
STEP, model, MISSING, PLUGINS = 0, None, object(), {}

def predict(_=None):
    global model
    model = model or os.urandom(8)
    return model, len(DATA) + len(TABLE), STEP

def read_model(_=None):
    return model

def load(path):
    global model
    with open(path, "a") as file:
        print(os.getpid(), file=file)
    model = typing.cast(typing.Optional[Model], Model())  # `typing` caches the class
    weakref.finalize(model, os.unlink, path)

@functools.cache
def get_token():
    return os.urandom(8)

class Model(abc.ABC):
    calls, rate = 0, 1

    def __init_subclass__(cls):
        PLUGINS[cls.__name__] = cls

    def __call__(self, _=None):
        Model.calls += 1
        return Model.calls * Model.rate, len(DATA)

def add_filter():
    logging.getLogger("filtered").addFilter(lambda record: os.getpid() > STEP)

class Linear(Model):
    def describe(self):
        return PLUGINS["Linear"] is type(self)

class Color(enum.Enum):
    RED = 1

@dataclasses.dataclass
class Piece:
    color: Color = Color.RED

    def __setstate__(self, state):
        vars(self).update(state, size=int(np.sum(DATA)))

KING = Piece()
BOARD = [KING, MISSING]

def count_cells(_=None):
    return len(BOARD)

def find_king(default=MISSING):
    return BOARD[0] is KING, default is MISSING is BOARD[1], KING.size
"""


@pytest.fixture(scope="module")
def hosts():
    with shared_host() as started:
        yield started


@pytest.fixture
def create_pool(hosts):
    return partial(HostsPool, hosts.client, cluster=hosts.names[0], nodes=1, linger=0)


@pytest.fixture
def pool(create_pool):
    with create_pool() as opened:
        yield opened


@pytest.fixture
def script():
    module = type(sys)("__main__")
    exec(SCRIPT, vars(module))
    return module


def test_large_function_keeps_its_model_until_a_global_changes(pool, script):
    tokens = set()
    for script.STEP in range(3):
        results = {pool.apply(script.predict), *pool.map(script.predict, range(9))}
        pool.apply(script.find_king)
        ((token, *rest),) = results | {*pool.imap(script.predict, range(4), 2)}
        assert rest == [220_000, script.STEP]
        tokens.add(token)
    assert len(tokens) == 3
    assert len({pool.apply(script.get_token) for _ in range(3)}) == 1


def test_large_function_of_an_executor_keeps_its_model_until_a_global_changes(hosts, script):
    with HostsExecutor(hosts.client, cluster=hosts.names[0], nodes=1, linger=0) as pool:
        for script.STEP in range(2):
            script.DATA = np.ones(100_000 + script.STEP)
            results = {pool.submit(script.predict).result() for _ in range(8)}
            results.update(*(pool.map(script.predict, range(3)) for _ in range(8)))
            assert {tuple(rest) for _, *rest in results} == {(120_000 + script.STEP, script.STEP)}
            assert len(results) <= 2 + script.STEP  # for each worker, and the first changed call


def test_function_keeps_its_model_while_its_bound_arguments_change(pool, script):
    assert len({pool.apply(partial(script.predict, np.full(9000, at))) for at in range(4)}) == 1


def test_pools_have_separate_globals(pool, create_pool, script):
    with create_pool() as other:
        assert pool.apply(script.predict) != other.apply(script.predict)


def test_exception_of_the_script_keeps_its_class(pool, script):
    exec("class Refused(Exception): pass\ndef refuse(_): raise Refused", vars(script))
    with pytest.raises(script.Refused):
        pool.map(script.refuse, [0])


def test_calls_have_the_variables_and_directory_of_their_own_initializer(create_pool, tmp_path):
    def enter(folder):
        os.environ["FOLDER"] = folder
        os.chdir(folder)

    def read(_=None):
        return os.environ.pop("FOLDER", None), os.getcwd()

    with create_pool(enter, [str(tmp_path)]) as first, create_pool(enter, ["/"]) as second:
        for pool, folder in [(first, str(tmp_path)), (second, "/")] * 2:
            calls = [pool.apply_async(read) for _ in range(50)]
            assert {call.get() for call in calls} == {(folder, folder)}
            assert set(pool.map(lambda _: os.getcwd(), range(5000))) == {folder}
        with create_pool() as plain:
            assert plain.apply(os.getcwd) == os.getcwd()


def test_only_a_seed_of_the_initializer_repeats(create_pool, tmp_path):
    def load():
        sys.path.append(str(tmp_path))
        return __import__("seeding_module")

    def draw(_loaded=None):
        return random.random()

    class Import:
        def __reduce__(self):
            return lambda: load().__name__, ()

    (tmp_path / "seeding_module.py").write_text("import random; random.seed(5)")
    seeded = random.Random(5)
    expected = [seeded.random() for _ in range(2)]
    with create_pool() as pool:
        assert pool.apply(partial(draw, Import())) != expected[0]
    with create_pool(lambda: random.seed(5)) as pool:
        assert [pool.apply(draw), pool.apply(lambda: draw())] == expected  # noqa: PLW0108


def test_callable_shares_its_objects_with_its_globals(pool, script):
    assert pool.apply(script.find_king) == (True, True, 200_000)
    assert pool.apply(partial(script.find_king, script.MISSING)) == (True, True, 200_000)
    assert pool.map(script.Linear.describe, [script.Linear()] * 2) == [True] * 2
    assert pool.map(lambda it: it, [script.Piece()]) == [script.Piece()]


def test_each_chunk_has_its_own_copy_of_a_closure_within_a_callable(pool):
    def count(_):
        seen.append(None)
        return len(seen)

    seen = []
    assert pool.map(partial(lambda calls, item: calls[0](item), [count]), range(4), 2) == [1, 2] * 2


def test_equal_arrays_of_a_function_stay_apart(pool):
    first, second = np.zeros(9000), np.zeros(9000)
    assert pool.apply(lambda: (first.fill(1), second.sum())[1]) == 0


def test_training_loop_leaves_only_recent_weights_on_the_host(pool):
    def count_parcels():
        links = map(os.path.realpath, Path("/proc/self/fd").iterdir())
        return sum("dsm-parcel" in link for link in links)

    for step in range(60):
        weights = [np.full(5000, step + layer / 8) for layer in range(8)]
        assert pool.map(partial(lambda it, at: it[at][0], weights), [0]) == [step]
    eventually(lambda: pool.apply(count_parcels) <= RECENT_MAX, "the host frees the weights")


def test_global_that_another_host_cannot_write_to_is_refused(pool, script, tmp_path):
    script.DATA = np.memmap(tmp_path / "data", "f8", "w+", shape=3)
    with pytest.raises(dsm.UsageError, match="(?s)another host.*'DATA'"):
        pool.map(script.predict, [0])
    script.DATA = np.memmap(tmp_path / "data", "f8", "r")
    assert pool.apply(script.predict)[1] == 20_003


def test_queued_calls_see_the_globals_of_their_submission(pool, script):
    results = [pool.apply_async(script.predict) for script.STEP in range(8)]
    assert [result.get()[2] for result in results] == list(range(8))


def test_initializer_runs_once_and_its_state_ends_with_the_pool(create_pool, script, tmp_path):
    with create_pool(script.load, [log := tmp_path / "log"]) as pool:
        for result in [pool.apply_async(script.read_model) for _ in range(12)]:
            assert type(result.get()) is script.Model
        unread = pool.imap(script.read_model, range(50))
        assert len(log.read_text().split()) == 1
    eventually(lambda: not log.exists(), "the node frees the model")
    del unread


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["terminate", "del"])
def test_loop_of_pools_leaves_no_state_of_earlier_ones(pool, create_pool, script, end):
    def list_states():
        return set(sys.modules["dsm_native.scale._pool_state"]._states)

    token, keys = pool.apply(script.predict), []
    for _ in range(12):
        step = create_pool()
        present = step.apply(list_states)
        assert present.isdisjoint(keys)
        keys.append(step._session.open()[0].key)
        assert keys[-1] in present
        if end == "terminate":
            step.terminate()
        else:
            key = weakref.ref(step._session.open()[0])
            del step
            eventually(lambda key=key: (gc.collect(), key() is None)[1], "the pool is freed")
    assert pool.apply(script.predict) == token


def test_forked_child_that_drops_a_pool_leaves_its_state_alone(hosts):
    program = f"""
import gc, os, distributed
from dsm_native.scale import HostsPool
from dsm_native.scale._value_store import RECENT_MAX
def create():
    client = distributed.Client({hosts.client.scheduler.address!r}, set_as_default=False)
    return HostsPool(client, cluster={hosts.names[0]!r}, nodes=1, linger=0)
def count():
    global CALLS
    return (CALLS := CALLS + 1)
CALLS, pool = 0, create()
assert pool.apply(count) == 1
if (child := os.fork()) == 0:
    pool._session._note_end()  # as the collector does once nothing refers to the pool
    os._exit(create().apply(int))
assert os.waitpid(child, 0)[1] == 0
print(pool.apply(count))
pool.terminate()
"""
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.stdout == "2\n", result.stderr


def test_loop_of_pools_retains_few_of_their_models(create_pool):
    def load():
        global model
        model = np.ones(5_000_000)

    def measure():
        return len(model), int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    sizes = []
    for _ in range(20):
        with create_pool(load) as pool:
            sizes.append(pool.apply(measure)[1])
    assert max(sizes) - sizes[0] < 4 * 40e6


def test_function_that_an_initializer_installs_outlasts_the_pool(pool, create_pool, script):
    def count_states():
        return len(sys.modules["dsm_native.scale._pool_state"]._states)

    with create_pool(script.add_filter) as earlier:
        earlier.apply(int)
    eventually(lambda: pool.apply(count_states) == 1, "the node drops the earlier pool's state")
    assert pool.apply(eval("lambda: logging.getLogger('filtered').filter(True)", vars(script)))


def test_input_may_create_classes_and_namespaces(pool):
    def create_item(number):
        row = collections.namedtuple("Row", "number")(number)
        return row, eval("lambda: offset", {"offset": number})

    items = map(create_item, range(150))
    results = pool.imap(lambda item: item[0]._replace(number=item[0].number + item[1]()), items)
    assert [row.number for row in results] == list(range(0, 300, 2))
    assert pool.report().bytes_sent < 150 * 20_000


def test_unchanged_data_is_sent_once(pool, script):
    weights, argument = np.zeros(200_000), np.arange(200_000)
    for script.STEP in range(5):
        pool.apply(script.predict)
        assert pool.map(partial(np.take, weights, mode="clip"), [script.STEP]) == [0]
        assert pool.apply(np.take, [argument, script.STEP]) == script.STEP
        pool.map(lambda it: it, [script.Model()])
    report = pool.report()
    assert report.bytes_sent < 4.5 * weights.nbytes  # an argument is stored at its second use
    assert report.bytes_received < 100_000
    weights[0] = script.DATA[0] = 7
    assert pool.map(partial(np.take, weights), [0]) == [7]
    assert pool.apply(eval("lambda: DATA[0]", vars(script))) == 7


def test_items_that_repeat_smaller_arrays_get_no_parcels(pool):
    constant = np.ones(30_000)
    items = ((constant, np.full(10_000, number)) for number in range(5))
    assert list(pool.imap(lambda item: item[0][0] + item[1][0], items)) == [1, 2, 3, 4, 5]
    assert not pool._session.open()[1].store._recent


def test_classes_that_a_loop_defines_are_not_retained(pool):
    def create_task(number):
        return type("Task", (), {"number": number, "__call__": lambda self: self.number})()

    def count_retained():
        return len([*sys.modules["dsm_native.scale._pool_state"]._states.values()][-1]._values)

    first = create_task(-1)
    for _ in range(2):
        assert pool.apply(first) == -1
        assert [pool.apply(create_task(number)) for number in range(12)] == list(range(12))
    assert pool.apply(count_retained) < 8


def test_global_that_a_host_cannot_unpickle_fails_only_its_calls(pool, script):
    exec("class Bad:\n def __reduce__(self): return int, ('x',)\nBAD = Bad()", vars(script))
    with pytest.raises(ValueError, match="'x'"):
        pool.apply(eval("lambda: (predict(), BAD)", vars(script)))
    assert pool.apply(script.predict)[1] == 220_000


def test_globals_that_a_pickle_omits_are_not_sent(pool, script):
    exec("class Jit:\n def __reduce__(self): return int, ()\nJIT = Jit()", vars(script))
    script.JIT.compiled_with = vars(script)  # as a function of numba
    assert pool.apply(eval("lambda: JIT", vars(script))) == 0
    assert pool.report().bytes_sent < script.DATA.nbytes


def test_errors_name_the_host_the_function_and_the_item(create_pool):
    def work(item):
        if item == "crash":
            signal.raise_signal(signal.SIGSEGV)
        return time.sleep(1000) if item == "hang" else 1 / item

    host = f"on host {os.uname().nodename!r}"
    with create_pool(retries=0) as pool:
        with pytest.raises(ZeroDivisionError) as raised:
            pool.map(work, [1, 0])
        cause = "".join(traceback.format_exception(raised.value.__cause__))
        assert raised.value.__notes__ == ["raised for item 1 of the map, counted from 0"]
        assert (host in cause, cause.count("File "), "in work" in cause) == (True, 1, True)
        text = rf"(?s){host}.*SIGSEGV.* running \S*work on item 7\n.*raise_signal"
        with pytest.raises(dsm.WorkerLostError, match=text):
            pool.map(work, [1] * 7 + ["crash", 1], 3)
    timeout = pytest.raises(dsm.TaskTimeoutError, match=rf"(?s){host}.*work on item 3\n.*sleep")
    with create_pool(retries=0, task_timeout=2) as pool, timeout:
        pool.map(work, [1, 1, 1, "hang"], 2)
    with create_pool(int, ["x"]) as pool, pytest.raises(dsm.InitializerError, match=host):
        pool.map(abs, range(3))


def test_pool_counts_the_nodes_of_a_host_once(pool, hosts):
    assert pool.apply(abs, [-1]) == pool._processes == 1
    with HostsPool(hosts.client, cluster=hosts.names[0]) as other:
        assert other._processes == 1


def test_log_records_of_hosts_reach_the_program_once_before_the_results(create_pool, caplog):
    caplog.set_level("INFO", "job")
    pool = create_pool()
    pool.map(lambda number: logging.getLogger("job").info("item %d", number), range(40))
    messages = [record.getMessage() for record in caplog.records if record.name == "job"]
    assert sorted(messages) == sorted(f"item {number}" for number in range(40))
