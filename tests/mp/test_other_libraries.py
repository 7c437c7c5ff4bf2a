"""The guide's ways to switch a program over work, also beside libraries that know nothing of us."""

import concurrent.futures
import multiprocessing.pool
import re
import subprocess
import sys

import pytest
from processes import ROOT, environment, run

from dsm_native import mp

GUIDE = (ROOT / "docs/pools.md").read_text()
(RECIPE,) = re.findall(r"```python\n(import concurrent.futures\n.*?)```", GUIDE, re.S)
(STANDARD_CLASSES,) = re.findall(r"```py\n(from concurrent.futures.process .*?)```", GUIDE, re.S)
IMPORTS = """
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import Pool
from multiprocessing.pool import ThreadPool

if __name__ == "__main__":  # the workers start sooner without it
    import joblib
"""
PROGRAM = """
import sys

def is_ours(value):
    return type(value).__module__.startswith("dsm_native.mp.")

def has_our_queue():
    return is_ours(multiprocessing.Queue())

if __name__ == "__main__":
    method, order = sys.argv[1:]
    multiprocessing.set_start_method(method)
    assert multiprocessing.get_context().get_start_method() == method
    queue = multiprocessing.Queue()
    with multiprocessing.Pool(1, queue.put, ("ready",)) as pool:
        assert pool.apply(has_our_queue)
        assert queue.get() == "ready"
    with concurrent.futures.ProcessPoolExecutor(1) as executor:
        assert executor.submit(has_our_queue).result()
    for create in (Pool, ProcessPoolExecutor, ThreadPool):
        with create(1) as pool:
            assert list(pool.map(abs, [-1])) == [1]
            assert is_ours(pool) == (order == "recipe first" and create is not ThreadPool)
    for backend in ("threading", "multiprocessing", "loky"):
        assert joblib.Parallel(2, backend)(joblib.delayed(abs)(n) for n in (-1, -2)) == [1, 2]
    try:
        multiprocessing.get_context("unknown")
    except ValueError as error:
        print(error)
"""


@pytest.mark.sampled(3)
@pytest.mark.parametrize("order", ["recipe first", "libraries first"])
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_recipe_switches_pools_and_leaves_joblib_and_threads_working(method, order, tmp_path):
    pytest.importorskip("joblib")
    top = RECIPE + IMPORTS if order == "recipe first" else IMPORTS + RECIPE
    (tmp_path / "job.py").write_text(top + PROGRAM)
    command, variables = [sys.executable, "job.py", method, order], environment(PYTHONWARNINGS="")
    job = subprocess.run(
        command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=200
    )
    assert (job.returncode, job.stdout) == (0, "cannot find context for 'unknown'\n"), job.stderr


def test_changed_imports_of_the_guide_bind_the_same_names():
    rows = re.findall(r"^\| `((?:from|import) .*)` \| `(.*)` \|$", GUIDE, re.M)
    assert rows
    for before, after in rows:
        standard, ours = {}, {}
        exec(before, standard)
        exec(after.replace("` and `", "\n"), ours)
        assert ours.keys() == standard.keys()
        assert ours != standard


def test_type_checks_of_the_guide_accept_our_objects_and_the_standard_ones():
    names = {}
    exec(STANDARD_CLASSES, names)
    for module, executors in ((mp, mp), (multiprocessing, concurrent.futures)):
        assert issubclass(module.pool.Pool, names["AnyPool"])
        assert issubclass(module.pool.ThreadPool, names["AnyPool"])
        assert issubclass(executors.ProcessPoolExecutor, names["AnyExecutor"])
        assert isinstance(module.Queue(), names["AnyQueue"])
        assert isinstance(module.JoinableQueue(), names["AnyQueue"])


CHANGED_DASK = f"""
import inspect, dask.multiprocessing
import dsm_native.mp as mp

source = inspect.getsource(dask.multiprocessing)
for before, after in {{
    "import multiprocessing.pool": "import dsm_native.mp as multiprocessing",
    "from concurrent.futures import Process": "from dsm_native.mp import Process",
    "multiprocessing.pool.Pool": "AnyPool",
}}.items():
    assert before in source, before
    source = source.replace(before, after)
exec(source + {STANDARD_CLASSES!r}, vars(dask.multiprocessing))
"""


@pytest.mark.parametrize("switch", [RECIPE, CHANGED_DASK], ids=["recipe", "changed imports"])
def test_dask_accepts_every_kind_of_pool_after_the_switch(switch):
    pytest.importorskip("dask")
    job = run(f"""{switch}
import dask.multiprocessing
from multiprocessing.pool import Pool, ThreadPool

for create in (Pool, mp.Pool, ThreadPool):
    with create(1) as pool:
        print(dask.multiprocessing.get(dict(size=(abs, -1)), "size", pool=pool))
""")
    assert job.stdout == "1\n" * 3, job.stderr


@pytest.mark.parametrize(
    "base", [mp.pool.Pool, mp.ProcessPoolExecutor, mp.queues.Queue, mp.queues.JoinableQueue]
)
def test_subclass_can_have_its_own_metaclass(base):
    class Singleton(type):
        pass

    class Subclass(base, metaclass=Singleton):
        pass

    assert type(Subclass) is Singleton
    assert not issubclass(base, Subclass)
