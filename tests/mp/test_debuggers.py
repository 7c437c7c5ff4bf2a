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
import functools, multiprocessing, sys
import dsm_native as dsm, dsm_native.mp as mp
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
    own = functools.partial(dsm.Pool, start_method=sys.argv[1])  # it ignores the default method
    for create in (multiprocessing.Pool, mp.Pool, mp.ProcessPoolExecutor, own):
        with create(1) as pool:
            print("result", *pool.map(function, [3]))
"""
EDITS_ITSELF = """
import pathlib
import dsm_native as dsm

def get_version():
    return "old"

if __name__ == "__main__":
    with dsm.Pool(1, start_method="spawn") as pool:
        print("result", pool.apply(get_version))
    script = pathlib.Path(__file__)
    script.write_text(script.read_text().replace("old", "new"))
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
    assert ours == [standard] * 3


def test_workers_run_the_edited_script_after_pdb_restarts_it(tmp_path):
    assert collect_results(tmp_path, EDITS_ITSELF, "pdb job.py", runs=2) == ["old", "new"]
