"""Pools run under `python -m pdb`, `cProfile` and `trace`."""

import re
import subprocess
import sys

import pytest
from processes import environment

HELPER = """
factor = 1

def scale(number):
    return factor * number
"""
EVERY_POOL = """
import multiprocessing, sys
import dsm_native.mp as mp
import helper

helper.factor = 2

def run(number):  # the tools have a function of this name too
    return helper.scale(number)

if __name__ == "__main__":
    __spec__ = globals().get("__spec__")  # an old pdb sets none, and "spawn" needs it
    multiprocessing.set_start_method(sys.argv[1])
    # The standard pool cannot find the script's functions unless the tool makes it `__main__`.
    function = run if vars(sys.modules["__main__"]) is globals() else helper.scale
    if sys.argv[1] != "fork" and __spec__ and __spec__.name == "__main__":
        function = helper.scale  # under the cProfile of 3.14, its workers do not run the script
    for create in (multiprocessing.Pool, mp.Pool, mp.ProcessPoolExecutor):
        with create(1) as pool:
            print("result", *pool.map(function, [3]))
"""


def collect_results(folder, source, arguments, runs=1):
    (folder / "job.py").write_text(source)
    (folder / "helper.py").write_text(HELPER)
    job = subprocess.run(
        [sys.executable, "-m", *arguments.split()], input="continue\n" * runs + "quit\n",
        cwd=folder, env=environment(PYTHONWARNINGS=""), capture_output=True, text=True, timeout=200,
    )  # fmt: skip
    assert "Traceback" not in job.stderr, job.stderr
    return re.findall(r"result (\w+)", job.stdout)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.parametrize("tool", ["pdb", "cProfile -o profile", "trace --count -C counts"])
def test_every_pool_gives_the_standard_result_under_a_tool(tool, method, tmp_path):
    standard, *ours = collect_results(tmp_path, EVERY_POOL, f"{tool} job.py {method}")
    assert ours == [standard] * 2
