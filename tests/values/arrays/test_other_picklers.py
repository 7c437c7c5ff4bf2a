"""Shared and frozen values go by reference through loky and cloudpickle, but not into files."""

from __future__ import annotations

import pytest
from processes import run

PRELUDE = """
import multiprocessing, pickle, sys, threading, numpy as np, dsm_native as dsm
from values.frozen.frozen_calls import identify, identify_array

class Wrapper:
    '''Is pickled as the factories of vector environments are.'''
    def __init__(self, function):
        self.function = function
    def __call__(self):
        return self.function()
    def __reduce__(self):
        import cloudpickle
        return pickle.loads, (cloudpickle.dumps(self.function),)
"""


def check(source, *arguments):
    ended = run(PRELUDE + source, *arguments)
    assert (ended.returncode, ended.stderr) == (0, "")


JOBLIB = """
if sys.argv[1] == "running":
    import joblib
    joblib.Parallel(2)([joblib.delayed(abs)(1)])
out = dsm.zeros((400, 400))
import joblib

def call(function, *arguments):
    return joblib.Parallel(2)([joblib.delayed(function)(*arguments)])[0]

def number(view):
    view[...] = np.arange(view.size).reshape(view.shape)

expected = out.copy()
for cut in (lambda it: it[3], lambda it: it, lambda it: it[:9].T, lambda it: it[::-7, 5::3]):
    call(number, cut(out)), number(cut(expected))
    assert np.array_equal(out, expected)
call(lambda: out[0].fill(1))
call(lambda masked: masked.fill(2), np.ma.masked_array(out[1]))
call(Wrapper(lambda: out[2].fill(3)))
assert out[:3, 0].tolist() == [1, 2, 3]

call(lambda view: view[0], out).fill(9)  # a result is a copy
private = np.zeros(3)
call(number, private)
assert (out[0, 0], private.max()) == (1, 0)
out.flags.writeable = False
assert call(lambda view: view.flags.writeable, out[0]) is False

class Row:
    price = 7
rows, array = dsm.freeze([Row(), *range(9999)]), dsm.freeze(np.ones(9))
dsm.save_frozen(path := sys.argv[2] + "/rows", [Row(), *range(9999)])
for view in rows, dsm.open_frozen(path, allow_pickle=True):
    assert call(lambda it: (identify(it), it[0].price), view) == (identify(view), 7)
assert call(identify_array, array) == identify_array(array)
"""


@pytest.mark.parametrize("workers", ["running", "imported later"])
def test_calls_of_joblibs_default_backend_get_references(workers, tmp_path):
    pytest.importorskip("joblib")
    check(JOBLIB, workers, str(tmp_path))


def test_worker_of_joblib_retains_no_mapping_that_loky_would_count_as_a_leak():
    pytest.importorskip("joblib")
    check("""
from joblib.externals import loky
import psutil
array = dsm.freeze(np.ones(8 << 20))
def measure():
    return psutil.Process().memory_info().rss >> 20
with loky.ProcessPoolExecutor(1) as executor:
    before = executor.submit(measure).result()
    assert [*executor.map(np.sum, [array] * 3)] == [array.size] * 3
    assert executor.submit(measure).result() - before < 48
""")


def test_joblib_copies_the_raw_memory_of_a_named_array_once(cluster):
    pytest.importorskip("joblib")
    check(
        """
import joblib
out = dsm.zeros(1)
with dsm.open(sys.argv[1]) as cluster:
    raw = np.asarray(cluster.array("grid", (200_000,), "f8"))
    calls = [joblib.delayed(lambda it: it.filename)(raw) for _ in range(4)]
    assert len({*joblib.Parallel(2, batch_size=1)(calls)}) == 1
    del raw, calls
""",
        cluster.name,
    )


def test_initializer_of_loky_gets_a_reference_and_a_chosen_pickler_stays():
    pytest.importorskip("joblib")
    check("""
from joblib.externals import loky
out = dsm.zeros(2)
with loky.ProcessPoolExecutor(1, initializer=np.copyto, initargs=(out, 5)) as executor:
    executor.submit(int).result()
assert out.tolist() == [5, 5]
loky.set_loky_pickler("pickle")
dsm.zeros(1)
assert loky.backend.reduction.get_loky_pickler_name() == "pickle"
""")


PROCESSES = """
context = multiprocessing.get_context(sys.argv[1])
def run_process(function, *arguments):
    (process := context.Process(target=function, args=arguments)).start()
    process.join()
    assert process.exitcode == 0

arrays = [dsm.zeros(10_000) for _ in range(20)]  # the later ones are in a packed file
first, last = arrays[0], arrays[-1]
run_process(np.copyto, first, 1)
assert "cloudpickle" not in sys.modules

class Row:
    price = 7
dsm.save_frozen(path := sys.argv[2] + "/rows", [*range(9999)])
views = dsm.freeze([Row(), *range(9999)]), dsm.open_frozen(path)
places = [*map(identify, views)]

def use(*outer):
    assert [*map(identify, views)] == places and views[0][0].price == 7
    for array in first, last, *outer[0](), *outer[1:3]:
        array[::-1][:1] += 1

run_process(Wrapper(use), Wrapper(lambda: (first, last)), first, last, views)
assert (first[-1], last[-1]) == (4, 3)

# Another thread, and any later call, gets an ordinary copy.
import cloudpickle
pickles = []
class Saving:
    def __reduce__(self):
        saver = threading.Thread(target=lambda: pickles.append(cloudpickle.dumps(first)))
        saver.start(), saver.join()
        return int, ()
run_process(abs, Saving())
assert [*pickles, cloudpickle.dumps(first)] == [cloudpickle.dumps(first.copy())] * 2
assert len(cloudpickle.Pickler.dispatch_table.maps) == 2
"""


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_wrapped_arguments_of_a_process_are_references(method, tmp_path):
    check(PROCESSES, method, str(tmp_path))


COPIES = """
def describe(arrays):
    return [(one.flags.writeable, int(one.sum())) for one in arrays], np.zeros(3)

out, large = dsm.share(np.ones(8)), dsm.share(np.ones(200_000))
sent = [out, out[::2], np.ma.masked_array(out), large, np.ones(3)]
found, result = call(describe, tuple(sent))
assert found == [(False, 8), (False, 4), (False, 8), (False, 200_000), (True, 3)], found
assert result.flags.writeable and out.flags.writeable
"""


def test_joblibs_backend_multiprocessing_sends_read_only_copies():
    pytest.importorskip("joblib")
    source = """
import joblib
def call(function, argument):
    parallel = joblib.Parallel(2, backend="multiprocessing", mmap_mode="c")
    return parallel([joblib.delayed(function)(argument)])[0]
"""
    own_choice = """
reducers = {np.ma.MaskedArray: lambda _: (list, (), None, iter("own"))}
with joblib.parallel_config("multiprocessing", n_jobs=2, forward_reducers=reducers):
    assert joblib.Parallel()([joblib.delayed("".join)(sent[2])]) == ["own"]
import multiprocessing, warnings
multiprocessing.current_process().daemon = True
with warnings.catch_warnings(record=True) as nested:
    call(abs, 1)
assert [one.filename for one in nested] == [joblib.parallel.__file__]
"""
    check(source + COPIES + own_choice)


def test_dasks_scheduler_processes_sends_read_only_copies():
    pytest.importorskip("dask")
    source = """
import dask
def call(function, argument):
    return dask.delayed(function)(argument).compute(scheduler="processes", num_workers=1)
"""
    own_choice = """
assert not dask.config.deserialize(dask.config.serialize(dask.config.config))["func_dumps"]
import copy, yaml
for dump in yaml.dump, yaml.safe_dump:
    assert yaml.safe_load(dump(copy.deepcopy(dask.config.config)))["func_dumps"] == ""
dask.config.set(func_dumps=pickle.dumps)
dsm.zeros(1)
assert dask.config.get("func_dumps") is pickle.dumps
"""
    check(source + COPIES + own_choice)


def test_receiver_of_a_reference_also_sends_read_only_copies():
    pytest.importorskip("joblib")
    receiver = """
import joblib, operator
call = joblib.delayed(operator.attrgetter("flags.writeable"))(out)
assert joblib.Parallel(2, backend="multiprocessing")([call]) == [False]
"""
    source = """
class Import:
    def __reduce__(self):
        return exec, ("import joblib",)
arguments = sys.argv[1], {"first": Import(), "out": dsm.zeros(3)}
(process := multiprocessing.get_context("spawn").Process(target=exec, args=arguments)).start()
process.join()
assert process.exitcode == 0
"""
    check(source, receiver)


def test_dask_scatters_read_only_copies_and_returns_ordinary_ones():
    pytest.importorskip("distributed")
    source = """
import distributed
local = {"host": "127.0.0.1", "dashboard_address": None, "worker_dashboard_address": "127.0.0.1:0"}
scheduler = {"dashboard_address": "127.0.0.1:0"}
cluster = distributed.LocalCluster(n_workers=1, scheduler_kwargs=scheduler, **local)
client = distributed.Client(cluster, set_as_default=False)
def call(function, arrays):
    return client.submit(function, client.scatter(arrays, hash=False)).result()
"""
    ending = """
client.run(dsm.zeros, 1)
client.submit(lambda: distributed.get_client() and None).result()
assert client.submit(dsm.zeros, 4).result().flags.writeable
client.close(), cluster.close()
"""
    ended = run(PRELUDE + source + COPIES + ending)
    assert ended.returncode == 0, ended.stderr


def test_multiprocess_sends_read_only_copies_and_dill_saves_ordinary_ones():
    pytest.importorskip("multiprocess")
    source = """
import dill, multiprocess
def call(function, argument):
    with multiprocess.Pool(1) as pool:
        return pool.apply(function, [argument])
"""
    saving = "assert dill.dumps(out) == dill.dumps(out.copy())"
    check(source + COPIES + saving)


def test_dill_keeps_its_bytes_and_the_handlers_of_the_program():
    pytest.importorskip("multiprocess")
    check("""
import dill
from multiprocess.reduction import ForkingPickler
class Labeled(np.ndarray):
    pass
class Replaced(np.ndarray):
    pass
dill.register(Replaced)(lambda pickler, _: pickler.save("handler"))
ForkingPickler.register(np.ma.MaskedArray, lambda _: (str, ("reducer",)))
def send(value):
    return dill.loads(ForkingPickler.dumps(value))

private = np.ones(3).view(Labeled)
private.label = "kept"
values = [private, np.ones(3), np.rec.array([(1, 2)])[0]]
before = dill.dumps(values)
out = dsm.zeros(3)
assert dill.dumps(values) == before
assert send(private).label == "kept" and send(private).flags.writeable
shared = out.view(Labeled)
shared.label = "kept"
assert send(shared).label == "kept" and not send(shared).flags.writeable
assert not send(out.view([("x", "f8")])[0]).flags.writeable
assert (send(out.view(Replaced)), send(np.ma.masked_array(out))) == ("handler", "reducer")
""")
