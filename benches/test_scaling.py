"""One process alone and two together, each running the same fixed list of operations.

With perfect scaling both rows of a group take the same time. `compare.py` measures the scaling
itself, in turns with two independent dict loops.
"""

import multiprocessing

import pytest
from peers import open_peer
from scaling import LOOPS, MIXES, SAME_KEY, chunks_of
from workload import Population, value_of

OPERATIONS = 50_000  # per process and round
ROUNDS = 10


def serve(pipe, region, channel: int) -> None:
    """Run one round for each mix that is received, and reply with the number of operations."""
    population, value, calls = Population(), value_of(), (region.get, region.put)
    rounds = {}
    for mix in LOOPS:
        operations = [one for chunk in chunks_of(mix, population, channel) for one in chunk]
        rounds[mix] = (operations * -(-OPERATIONS // len(operations)))[:OPERATIONS]
    while (mix := pipe.recv()) is not None:
        LOOPS[mix](calls, rounds[mix], value)
        pipe.send(len(rounds[mix]))


@pytest.fixture(scope="module")
def pipes(population, value):
    context = multiprocessing.get_context("spawn")
    with open_peer("dsm_native") as opened:
        opened.load(population.fresh(population.shuffled()), value)
        opened.region.put(SAME_KEY, value)
        workers = {}
        for channel in range(2):
            ours, theirs = context.Pipe()
            workers[ours] = context.Process(target=serve, args=(theirs, opened.region, channel))
            workers[ours].start()
            theirs.close()
        yield list(workers)
        for pipe, worker in workers.items():
            pipe.send(None)
            worker.join()


@pytest.mark.parametrize("count", [1, 2], ids=["alone", "together"])
@pytest.mark.parametrize("mix", [*MIXES, "same"])
def test_two_processes(benchmark, pipes, mix, count):
    def run_round() -> int:
        for pipe in pipes[:count]:
            pipe.send(mix)
        return sum(pipe.recv() for pipe in pipes[:count])

    benchmark.group = f"{mix}: {OPERATIONS:,} operations per process"
    assert benchmark.pedantic(run_round, rounds=ROUNDS, warmup_rounds=1) == count * OPERATIONS
