"""Each worker has its own state of the global generators, and no copy repeats their numbers."""

import subprocess
import sys
from importlib.util import find_spec

import pytest
from processes import environment

PRELUDE = """
import contextlib, multiprocessing, os, random, sys, time
import numpy as np
import dsm_native as dsm, dsm_native.mp as mp
LIBRARIES = [random, np.random]
if "torch" in sys.argv:
    import torch
    LIBRARIES.append(torch)

def seed(number):
    for library in LIBRARIES:
        (library.manual_seed if library.__name__ == "torch" else library.seed)(number)

def draw(count=1):
    return [random.random(), *(one.rand(count)[0].item() for one in LIBRARIES[1:])]

def meet(folder, function):
    open(f"{folder}/{os.getpid()}", "w").close()
    while len(os.listdir(folder)) < 2:
        time.sleep(0.002)
    return function()

@contextlib.contextmanager
def open_pool(count, initializer=None, *initargs):
    with contextlib.ExitStack() as stack:
        if sys.argv[1] == "nodes":
            cluster = stack.enter_context(dsm.Cluster(nodes=count, stripes=64))
            yield stack.enter_context(dsm.Pool(count, initializer, initargs, cluster=cluster))
        else:
            context = mp.get_context(sys.argv[1])
            yield stack.enter_context(context.Pool(count, initializer, initargs))

def call_in_both(function, *initializer):
    os.mkdir(folder := os.urandom(8).hex())
    with open_pool(2, *initializer) as pool:
        calls = [pool.apply_async(meet, (folder, function)) for _ in range(2)]
        return [call.get() for call in calls]

def all_differ(first, second):
    return all(a != b for a, b in zip(first, second, strict=True))
"""
KINDS = ["fork", "forkserver", "nodes"]


@pytest.fixture
def run_script(tmp_path):
    def run(source, *arguments):
        (script := tmp_path / "job.py").write_text(PRELUDE + source)
        command = [sys.executable, script, *arguments]
        options = {"env": environment(), "cwd": tmp_path, "timeout": 200, "text": True}
        return subprocess.run(command, stdout=subprocess.PIPE, check=True, **options).stdout

    return run


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_seeded_program_repeats_its_results_and_no_two_workers_agree(run_script, kind):
    source = """
if __name__ == "__main__":
    seed(1)
    expected = draw()
    seed(1)
    with open_pool(1) as first, open_pool(1) as second:
        draws = first.apply(draw), second.apply(draw)
    assert all_differ(*draws) and all_differ(*call_in_both(draw)) and draw() == expected
    print(draws)
"""
    assert run_script(source, kind) == run_script(source, kind)


def test_replacement_and_executor_draw_new_numbers(run_script):
    run_script("""
seed(1)
context = mp.get_context("fork")
with context.Pool(1, maxtasksperchild=1) as pool, context.ProcessPoolExecutor(1) as executor:
    draws = pool.apply(draw), pool.apply(draw), executor.submit(draw).result(), draw()
assert all(len({*numbers}) == 4 for numbers in zip(*draws))
""")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("arguments", [["fork"], ["fork", "torch"], ["spawn"]], ids=" ".join)
def test_initializer_that_seeds_is_obeyed_and_one_that_draws_is_not(run_script, arguments):
    if "torch" in arguments and not find_spec("torch"):
        pytest.skip("PyTorch is not installed")
    source = """
seed(7)
def build_model():
    global model
    model = draw(100_000)[1:]

def use_model():
    return model, draw()[1:]

def draw_numpy():
    return np.random.rand()

if __name__ == "__main__":
    (model, first), (other_model, second) = call_in_both(use_model, build_model)
    assert model == other_model and all_differ(first, second)
    assert call_in_both(draw, seed, 7) == [draw()] * 2  # the seed that the workers have already
    own = np.random.RandomState(3)
    assert call_in_both(draw_numpy, np.random.set_state, own.get_state()) == [own.rand()] * 2
"""
    run_script(source, *arguments)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_distribution_of_scipy_draws_from_the_generator_of_its_worker(run_script, kind):
    if not find_spec("scipy"):
        pytest.skip("SciPy is not installed")
    source = """
from scipy.stats import norm
def remember(distribution):
    global prior
    prior = distribution

def draw_prior():
    return prior.rvs()

def draw_seeded(distribution):
    np.random.seed(5)
    return distribution.rvs()

if __name__ == "__main__":
    assert len({*call_in_both(draw_prior, remember, norm())}) == 2
    with open_pool(1) as pool:
        assert len({*pool.map(norm().rvs, [None] * 20, 1), pool.apply(norm.rvs)}) == 21
        assert pool.map(draw_seeded, [norm()] * 3) == [np.random.RandomState(5).randn()] * 3
        private = norm()
        private.random_state = 9
        assert pool.apply(draw_seeded, [private]) == private.rvs()
"""
    run_script(source, kind)


def test_global_generator_is_refused_unless_a_worker_creates_its_own(run_script):
    source = """
import pytest
rng, plain, other = np.random.default_rng(1), random.Random(1), np.random.default_rng(2)

def use():
    return rng.random()

def create():
    global rng
    rng = np.random.default_rng()

def set_up():
    create()

def use_seed(number):
    global other
    other = np.random.default_rng(number)
    return other.random()

class Sampler:
    def draw(self):
        return plain.random()

with dsm.Cluster(nodes=1, stripes=64) as cluster:
    for task in use, lambda: use(), lambda own=plain: own.random(), Sampler().draw:
        with pytest.raises(dsm.UsageError, match="'(rng|plain)'.* a seed .* initializer"):
            cluster.submit(task)
    assert cluster.submit(use_seed, 4).result() == use_seed(4)
    assert cluster.submit(lambda own: own.random(), plain).result() == random.Random(1).random()
    assert cluster.actor(Sampler).draw().result() == plain.random()
    assert len({*call_in_both(use, set_up)}) == 2
    with pytest.raises(dsm.UsageError, match="'rng'"):
        cluster.submit(use).result()
"""
    run_script(source, "nodes")


def test_module_that_sets_a_seed_at_its_import_does_not_align_the_nodes(run_script, tmp_path):
    source = "import numpy\nnumpy.random.seed(0)\ndef draw():\n    return numpy.random.rand()\n"
    (tmp_path / "simulation.py").write_text(source)
    source = """
import simulation
with dsm.Cluster(nodes=2, stripes=64) as cluster:
    assert len({cluster.submit(simulation.draw, node=node).result() for node in range(2)}) == 2
"""
    run_script(source)


@pytest.mark.parametrize("kind", ["fork", "forkserver"])
def test_module_that_a_call_imports_does_not_align_the_workers(run_script, tmp_path, kind):
    module = "import random\nrandom.seed(0)\ndef draw():\n    return random.random()\n"
    (tmp_path / "seeding.py").write_text(module)
    source = """
if __name__ == "__main__":
    os.mkdir("met")
    with open_pool(2) as pool:
        import seeding
        calls = [pool.apply_async(meet, ("met", seeding.draw)) for _ in range(2)]
        print(len({call.get() for call in calls}))
"""
    assert run_script(source, kind) == "2\n"


def test_seed_of_a_task_outlasts_the_imports_for_a_lambda(run_script):
    source = """
with open_pool(1) as pool:
    pool.apply(seed, (3,))
    seed(3)
    print(pool.apply(lambda: draw()) == draw())
"""
    assert run_script(source, "fork") == "True\n"
