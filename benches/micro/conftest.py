"""Fixtures of the pytest-benchmark modules: opened stores, fresh keys, and absent peers.

`make microbench` runs these modules. Each benchmark records a fixed unit of work under a stable
name, so `--benchmark-compare` shows a change at its true size (docs/testing.md). A row that
times a pass over many keys states their number in its group. `python -m benches` gives verdicts.
"""

import importlib.util
import shutil

import pytest

from benches.calls.conditions import CONDITIONS
from benches.harness.workload import Population, value_of
from benches.peers import OPENERS, open_peer

PACKAGES = {
    "py-lmdb": "lmdb",
    "Redis, unix socket": "redis",
    "UltraDict": "UltraDict",
    "diskcache": "diskcache",
    "Ray object store": "ray",
}
ROUNDS = 30
KEYS_PER_ROUND = 500  # the same for every store, so that their rows can be compared


def absent_stores() -> dict[str, str]:
    """Names and reasons, found without opening anything."""
    absent = {
        name: f"the package {package} is not installed"
        for name, package in PACKAGES.items()
        if importlib.util.find_spec(package) is None
    }
    if shutil.which("redis-server") is None:
        absent.setdefault("Redis, unix socket", "there is no redis-server on the PATH")
    return absent


PRESENT = [name for name in OPENERS if name not in absent_stores()]


def pytest_addoption(parser) -> None:
    parser.addoption(
        "--beside", default="alone", choices=CONDITIONS, help="the condition of test_calls.py"
    )


def pytest_report_header() -> list[str]:
    return [f"absent: {name}: {reason}" for name, reason in absent_stores().items()]


@pytest.fixture(scope="session")
def population() -> Population:
    return Population()


@pytest.fixture(scope="session")
def value() -> bytes:
    return value_of()


@pytest.fixture(scope="module", params=PRESENT)
def store(request, population, value):
    """Each store in turn, holding the whole population."""
    with open_peer(request.param) as opened:
        opened.load(population.fresh(population.shuffled(), opened.key_kind), value)
        opened.keys_per_round = KEYS_PER_ROUND
        yield opened


@pytest.fixture(scope="module", params=[1, 2], ids=["replication 1", "replication 2"])
def ours(request, population, value):
    """Our own region, with one copy and with two."""
    with open_peer("dsm_native", replication_factor=request.param) as opened:
        opened.load(population.fresh(population.shuffled()), value)
        yield opened


@pytest.fixture
def passes(benchmark):
    """Time a loop over newly prepared arguments. Only rows of equal length share a group."""

    def run(prepare, loop, operations: int, rounds: int = ROUNDS) -> None:
        benchmark.group = f"{benchmark.group}: {operations:,} operations per round"
        benchmark.extra_info["operations_per_round"] = operations
        benchmark.pedantic(
            loop, setup=lambda: (prepare(), {}), rounds=rounds, iterations=1, warmup_rounds=1
        )

    return run
