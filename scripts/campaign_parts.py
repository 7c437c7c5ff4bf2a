"""The parts of `make crash` and `make test-long`, each with its command and inputs.

Each part should take less than ten minutes on two cores. Split one that outgrows that.
"""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from typing import NamedTuple

PYTEST = "python -m pytest -q -rsfE --timeout 900"
# The number of parts for each file whose long tests do not fit into one.
LONG_SHARDS = {"test_full_store": 4, "test_mp_meaning": 4, "test_benches": 3}

C_TESTS = ("csrc", "tests/c")
KILL_TESTS = ("csrc", "tests/kill", "setup.py")  # they link the library that setup.py compiles
PACKAGE = ("csrc", "dsm_native", "dsm_native_pytest.py", "pyproject.toml", "setup.py")
PYTHON_TESTS = (*PACKAGE, "scripts/bindings_prelude.h", "scripts/translate.py", "tests")


class Part(NamedTuple):
    command: str
    inputs: tuple[str, ...] = PYTHON_TESTS  # the files and directories that decide the result


Parts = dict[str, Part]


def split_tests(name: str, part: Part, count: int) -> Parts:
    """Divide the pytest cases of a part into `count` parts (tests/shards.py)."""
    if count == 1:
        return {name: part}
    return {
        f"{name}/{n}": part._replace(command=f"DSM_SHARD={n}/{count} {part.command}")
        for n in range(1, count + 1)
    }


def list_c_crash_parts() -> Parts:
    parts = {}
    for path in sorted(Path("tests/c").glob("test_*crash*.c")):
        command = f"make -C tests/c crash ONLY={path.stem}"
        parts[f"points/{path.stem.removeprefix('test_')}"] = Part(command, C_TESTS)
    scenarios = re.findall(r'^ +\{"(.+?)",', Path("tests/kill/world.c").read_text(), re.M)
    commands = {
        "step/" + re.sub(r"\W+", "-", name): f"make kill-step ARGS='--only \"{name}\"'"
        for name in [*scenarios, "random instants"]
    }
    commands["step/cache"] = "make kill-step_cache"
    commands["step/hashtable"] = "make kill-step_hashtable"
    for number in range(1, 5):
        commands[f"corruption/{number}"] = "make kill-corruption ARGS='--count 25000'"
    return parts | {name: Part(line, KILL_TESTS) for name, line in commands.items()}


def list_python_crash_parts() -> Parts:
    kills = f"DSM_KILL_SEED=$$ DSM_KILL_SECONDS=60 {PYTEST}"
    parts = {
        "kills/regions": Part(f"{kills} tests/store/regions/test_kills.py"),
        "kills/executor": Part(f"{kills} tests/tasks/scheduling/test_executor_kills.py"),
        "control-segment": Part("PYTHONPATH=tests python tests/tasks/nodes/control_damage.py"),
    }
    chaos = f"DSM_CHAOS_SEED=$$ DSM_CHAOS_SECONDS=2800 DSM_CHAOS_ROUNDS=170 {PYTEST}"
    chaos += " tests/tools/test_chaos.py -k every_promise"
    return parts | split_tests("chaos", Part(chaos), 7)


def list_c_parts() -> Parts:
    parts = {"ctest": Part("make ctest", C_TESTS)}
    parts["tsan"] = Part("make tsan", C_TESTS)
    parts["kill"] = Part("make kill", KILL_TESTS)
    programs = sorted(path.stem for path in Path("tests/c").glob("test_*.c"))
    for start in range(4):
        command = f"make asan ONLY='{' '.join(programs[start::4])}'"
        parts[f"asan/{start + 1}"] = Part(command, C_TESTS)
    simulated = [name for name in programs if name.startswith("test_sim_")]
    others = [name for name in programs if name not in simulated]
    for target, names, count, inputs in (
        ("simulated", simulated, 5, (*C_TESTS, "tests/arm")),
        ("system", others, 4, PYTHON_TESTS),  # it also runs the package
    ):
        for start in range(count):
            command = f"make -C tests/arm -j2 {target} ARM_TESTS='{' '.join(names[start::count])}'"
            parts[f"arm/{target}/{start + 1}"] = Part(command, inputs)
    return parts


def list_python_parts() -> Parts:
    parts = {"test": Part("make test")}
    parts |= split_tests("test-rest", Part("make test-rest"), 8)
    for target in ("test-releases", "memcheck", "sim", "fuzz", "others", "test-lowest"):
        parts[target] = Part(f"make {target}")
    parts["test-glibc"] = Part("DSM_CFLAGS=-O0 make test-glibc")
    for level in ("sequential", "causal", "eventual"):
        parts[f"levels/{level}"] = Part(f"make levels LEVELS={level}")
    for area in runpy.run_path("tests/mutations/areas.py")["AREAS"]:
        command = f"python tests/mutations/plant.py --area {area}"
        if area == "engine":
            for n in range(1, 6):
                parts[f"mutations/{area}/{n}"] = Part(f"{command} --shard {n} 5")
        else:
            parts[f"mutations/{area}"] = Part(command)
    for path in sorted(Path("tests").rglob("test_*.py")):
        if "mark.long" in path.read_text():
            part = Part(f"DSM_LONG=1 {PYTEST} -m long {path}")
            name = f"campaigns/{path.stem.removeprefix('test_')}"
            parts |= split_tests(name, part, LONG_SHARDS.get(path.stem, 1))
    for path in sorted(Path("tests/guest/scenarios").glob("*.sh")):
        command = f"make test-guest GUEST_TESTS={path.stem}"
        parts[f"guest/{path.stem}"] = Part(command, (*PYTHON_TESTS, "examples/shop.service"))
    for version in "3.15", "3.14t":
        parts |= split_tests(f"newest/{version}", Part(f".ci/packages suite {version}"), 10)
    return parts


def list_parts() -> Parts:
    crash = list_c_crash_parts() | list_python_crash_parts()
    parts = {f"crash/{name}": part for name, part in crash.items()}
    return parts | list_c_parts() | list_python_parts()
