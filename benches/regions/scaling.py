"""The speedup of two processes over one, relative to that of two independent dict loops.

The speedup is the throughput of both processes divided by that of one. It is divided by the speedup
of the same loops over private dicts in the same round, which cancels the machine's own ability to
run two processes.

The workers live for the entire measurement. Both start at the same instant and run for a fixed
time, reading the clock once per chunk, so they overlap throughout.

Writers of different keys still share the stripes, so each put takes several cache lines from the
other CPU. Each round of writes therefore also measures how long one line takes. That time depends
on where a hypervisor has placed the two CPUs, and can change during a run.
"""

import contextlib
import multiprocessing
import time
from collections.abc import Callable

from benches.harness.rounds import Findings, Measurement, ratio, spread
from benches.harness.targets import Target
from benches.harness.workload import WRITE_PERCENT, Population, value_of
from benches.peers import OURS, open_peer

CHUNK = 250
WARM_UP_ROUNDS = 2
START_DELAY_NS = 1_000_000
SAME_KEY = "the same key"
MIXES = ("read", "write", "zipf")
ROWS = {"read": "scale_read", "write": "scale_write", "zipf": "scale_zipf"}


def read_chunk(store: tuple[Callable, Callable], chunk: list, value: bytes) -> None:
    get = store[0]
    for key in chunk:
        get(key)


def write_chunk(store: tuple[Callable, Callable], chunk: list, value: bytes) -> None:
    put = store[1]
    for key in chunk:
        put(key, value)


def mixed_chunk(store: tuple[Callable, Callable], chunk: list, value: bytes) -> None:
    get, put = store
    for key, writes in chunk:
        if writes:
            put(key, value)
        else:
            get(key)


LOOPS = {"read": read_chunk, "write": write_chunk, "zipf": mixed_chunk, "same": write_chunk}


def chunks_of(mix: str, population: Population, channel: int) -> list[list]:
    """The operations of one window, with new key objects; writes of the two channels never meet."""
    if mix == "same":
        return [[SAME_KEY.encode().decode() for _ in range(CHUNK)]]
    if mix == "zipf":
        keys = population.fresh(population.zipf_order(len(population.texts)))
        draw = population.random.random
        operations = [(key, draw() * 100 < WRITE_PERCENT) for key in keys]
    else:
        order = population.shuffled()
        operations = population.fresh([i for i in order if i % 2 == channel or mix == "read"])
    return [operations[i : i + CHUNK] for i in range(0, len(operations), CHUNK)]


def pass_line(word: memoryview, turns: tuple[int, ...], until_ns: int) -> int:
    """Flip a shared word whenever it holds one of `turns`, and return how often that was."""
    flips = 0
    while time.monotonic_ns() < until_ns:
        for _ in range(CHUNK):
            if (seen := word[0]) in turns:
                word[0] = 1 - seen
                flips += 1
    return flips


def work(pipe, region, channel: int, seed: int, line=None) -> None:
    """Run a worker: prepare each window, start it at the given time, and report."""
    population = Population()
    population.random.seed(seed)
    value = value_of()
    private = dict.fromkeys(population.fresh(population.shuffled()), value)
    private[SAME_KEY] = value
    stores = {"dsm": (region.get, region.put), "dict": (private.get, private.__setitem__)}
    clock = time.monotonic_ns
    while (order := pipe.recv()) is not None:
        store, mix, window_ns = order
        if store == "line":
            pipe.send("ready")
            started, turns = pipe.recv(), (0, 1) if mix == "alone" else (channel,)
            while clock() < started:
                pass
            flips = pass_line(memoryview(line).cast("B"), turns, started + window_ns)
            pipe.send((flips, clock() - started))
            continue
        chunks, loop, calls = chunks_of(mix, population, channel), LOOPS[mix], stores[store]
        pipe.send("ready")
        started = pipe.recv()
        while clock() < started:
            pass
        done, now = 0, started
        while now - started < window_ns:
            chunk = chunks[done % len(chunks)]
            loop(calls, chunk, value)
            done += 1
            now = clock()
        pipe.send((done * CHUNK, now - started))


class Duo(contextlib.AbstractContextManager):
    """Two workers, attached to one region by pickled handles."""

    def __init__(self, region) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipes, self.workers = [], []
        self.line = context.RawArray("B", 64)
        for channel in range(2):
            ours, theirs = context.Pipe()
            arguments = theirs, region, channel, 7 + channel, self.line
            worker = context.Process(target=work, args=arguments)
            worker.start()
            theirs.close()
            self.pipes.append(ours)
            self.workers.append(worker)

    def run(self, store: str, mix: str, channels: tuple[int, ...], window_ns: int) -> list[float]:
        """Operations per second of each channel that took part."""
        pipes = [self.pipes[channel] for channel in channels]
        for pipe in pipes:
            pipe.send((store, mix, window_ns))
        for pipe in pipes:
            pipe.recv()
        start = time.monotonic_ns() + START_DELAY_NS
        for pipe in pipes:
            pipe.send(start)
        return [done * 1e9 / elapsed for done, elapsed in (pipe.recv() for pipe in pipes)]

    def time_line(self, window_ns: int) -> float:
        """Return the extra nanoseconds of a flip that follows one of the other process."""
        alone = sum(self.run("line", "alone", (0,), window_ns))
        together = sum(self.run("line", "together", (0, 1), window_ns))
        return 1e9 / max(together, 1) - 1e9 / max(alone, 1)

    def __exit__(self, *_: object) -> None:
        for pipe, worker in zip(self.pipes, self.workers, strict=True):
            with contextlib.suppress(
                BrokenPipeError
            ):  # a worker that failed has reported that itself
                pipe.send(None)
            worker.join()
            pipe.close()


def turns(sides: dict[str, tuple[Duo, str]], mix: str, rounds: int, window_ns: int) -> list[dict]:
    """Rounds of alone and together for each duo and store, operations per second by channel."""
    taken = []
    for number in range(-WARM_UP_ROUNDS, rounds):
        alone = (number % 2,)
        plan = [(side, channels) for side in sides for channels in (alone, (0, 1))]
        turn: dict[str, list[float]] = {}
        for side, channels in plan if number % 4 < 2 else reversed(plan):
            kind = "alone" if len(channels) == 1 else "together"
            duo, store = sides[side]
            turn[f"{side} {kind}"] = duo.run(store, mix, channels, window_ns)
        if mix == "write" and "dict" in sides:
            turn["line ns"] = [sides["dict"][0].time_line(window_ns // 5)]
        if number >= 0:
            taken.append(turn)
    return taken


def gain(turn: dict, store: str) -> float:
    """Return the throughput of two processes relative to that of one."""
    return sum(turn[f"{store} together"]) / turn[f"{store} alone"][0]


def scaling(region, population: Population, rounds: int, window_ms: float) -> Findings:
    """All rows of two processes. The region must be in a cluster that outlives the call."""
    value = value_of()
    region.put_many(dict.fromkeys(population.fresh(population.shuffled()), value))
    region.put(SAME_KEY, value)
    found = Findings(raw={"scaling_operations_per_second": {}})
    raw = found.raw["scaling_operations_per_second"]
    window_ns = int(window_ms * 1e6)
    with Duo(region) as duo:
        for mix in MIXES:
            raw[mix] = turns({"dsm": (duo, "dsm"), "dict": (duo, "dict")}, mix, rounds, window_ns)
            found.figures[ROWS[mix]] = against_dict(raw[mix])
        add_line_costs(found, raw["write"])
        raw["same"] = turns({"dsm": (duo, "dsm")}, "same", rounds, window_ns)
    found.figures["same_total"] = spread([gain(turn, "dsm") for turn in raw["same"]])
    together = [turn["dsm together"] for turn in raw["same"]]
    found.figures["same_share"] = spread([100 * min(pair) / sum(pair) for pair in together])
    return found


def add_line_costs(found: Findings, taken: list[dict]) -> None:
    """Add the time of one cache line, and what a second writer adds to a put in the same rounds."""
    added = [2e9 / sum(turn["dsm together"]) - 1e9 / turn["dsm alone"][0] for turn in taken]
    found.figures["line_move"] = spread([turn["line ns"][0] for turn in taken])
    found.figures["scale_write_added"] = spread(added)


def against_dict(taken: list[dict]) -> Measurement:
    ours = [gain(turn, "dsm") for turn in taken]
    plain = [gain(turn, "dict") for turn in taken]
    note = f"ours {spread(ours).value:.2f}, two dict loops {spread(plain).value:.2f}"
    return ratio(ours, plain, note)


TARGETS = (
    Target("scale_read", "2 processes, reads: scaling / two dict loops", 0.93, 0.98, at_least=True),
    Target(
        "scale_write",
        "2 processes, writes to different keys: scaling / two dict loops",
        0.85,
        0.95,
        at_least=True,
    ),
    Target(
        "scale_write_added", "2 processes, different keys: time added to a put", None, None, "ns"
    ),
    Target("line_move", "a cache line between the two CPUs, in the same rounds", None, None, "ns"),
    Target(
        "scale_zipf",
        "2 processes, 95/5 Zipf mix: scaling / two dict loops",
        0.85,
        0.95,
        at_least=True,
    ),
    Target("same_total", "2 processes, same key: total rate / 1 process", 0.4, 0.6, at_least=True),
    Target(
        "same_share",
        "2 processes, same key: smaller share of the operations",
        25.0,
        None,
        "%",
        at_least=True,
    ),
)


def measure(quick: bool) -> Findings:
    rounds, window_ms = (3, 5.0) if quick else (12, 25.0)
    with open_peer(OURS) as ours:
        return scaling(ours.region, Population(), rounds, window_ms)
