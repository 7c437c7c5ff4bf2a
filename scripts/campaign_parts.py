"""The parts of `make crash` and `make test-long`, as shell commands by name.

Each part takes less than ten minutes on two cores. Split one that outgrows that.
"""

from __future__ import annotations

import re
import runpy
from pathlib import Path

PYTEST = "python -m pytest -q -rsfE --timeout 900"
PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.14t", "3.15")
# The number of parts for each file whose long tests do not fit into one.
LONG_SHARDS = {"test_full_store": 4, "test_mp_meaning": 4, "test_upgrade_steps": 3}
LONG_SHARDS |= {"test_benches": 3}

Parts = dict[str, str]


def split_tests(name: str, command: str, count: int) -> Parts:
    """Divide the pytest cases of a command into `count` parts (tests/shards.py)."""
    if count == 1:
        return {name: command}
    return {f"{name}/{n}": f"DSM_SHARD={n}/{count} {command}" for n in range(1, count + 1)}


def list_crash_parts() -> Parts:
    parts = {
        f"points/{path.stem.removeprefix('test_')}": f"make -C tests/c crash ONLY={path.stem}"
        for path in sorted(Path("tests/c").glob("test_*crash*.c"))
    }
    scenarios = re.findall(r'^ +\{"(.+?)",', Path("tests/kill/world.c").read_text(), re.M)
    for name in [*scenarios, "random instants"]:
        parts["step/" + re.sub(r"\W+", "-", name)] = f"make kill-step ARGS='--only \"{name}\"'"
    parts["step/cache"] = "make kill-step_cache"
    for number in range(1, 5):
        parts[f"corruption/{number}"] = "make kill-corruption ARGS='--count 25000'"
    kills = f"DSM_KILL_SEED=$$ DSM_KILL_SECONDS=60 {PYTEST}"
    parts["kills/regions"] = f"{kills} tests/regions/test_kills.py"
    parts["kills/executor"] = f"{kills} tests/tasks/test_executor_kills.py"
    parts["control-segment"] = "PYTHONPATH=tests python tests/nodes/control_damage.py"
    chaos = f"DSM_CHAOS_SEED=$$ DSM_CHAOS_SECONDS=2800 DSM_CHAOS_ROUNDS=170 {PYTEST}"
    return parts | split_tests("chaos", f"{chaos} tests/cli/test_chaos.py -k every_promise", 7)


def list_other_parts() -> Parts:
    targets = "test test-releases ctest kill tsan memcheck sim fuzz others test-lowest"
    parts = {target: f"make {target}" for target in targets.split()}
    for level in ("sequential", "causal", "eventual"):
        parts[f"levels/{level}"] = f"make levels LEVELS={level}"
    parts |= split_tests("test-rest", "make test-rest", 8)
    parts |= split_tests("test-old", "make test-old", 3)
    programs = sorted(path.stem for path in Path("tests/c").glob("test_*.c"))
    for start in range(4):
        parts[f"asan/{start + 1}"] = f"make asan ONLY='{' '.join(programs[start::4])}'"
    simulated = [name for name in programs if name.startswith("test_sim_")]
    others = [name for name in programs if name not in simulated]
    for target, names, count in (("simulated", simulated, 5), ("system", others, 4)):
        for start in range(count):
            command = f"make -C tests/arm -j2 {target} ARM_TESTS='{' '.join(names[start::count])}'"
            parts[f"arm/{target}/{start + 1}"] = command
    for area in runpy.run_path("tests/mutations/areas.py")["AREAS"]:
        command = f"python tests/mutations/plant.py --area {area}"
        if area == "engine":
            parts |= {f"mutations/{area}/{n}": f"{command} --shard {n} 5" for n in range(1, 6)}
        else:
            parts[f"mutations/{area}"] = command
    for path in sorted(Path("tests").rglob("test_*.py")):
        if "mark.long" in path.read_text():
            command = f"DSM_LONG=1 {PYTEST} -m long {path}"
            name = f"campaigns/{path.stem.removeprefix('test_')}"
            parts |= split_tests(name, command, LONG_SHARDS.get(path.stem, 1))
    for version in PYTHONS:
        parts[f"wheel/{version}"] = f"make -j1 wheel test-wheel PYTHONS={version}"
    for version in ("3.15", "3.14t"):
        parts |= split_tests(f"newest/{version}", f".ci/packages suite {version}", 10)
    return parts


def list_parts() -> Parts:
    crash = {f"crash/{name}": command for name, command in list_crash_parts().items()}
    return crash | list_other_parts()
