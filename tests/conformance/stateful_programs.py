"""Generates programs with state in the callable, the arguments, the input and the initializer.

A program is the source of `run(pool)`, which returns a list of results. On one node, those do not
depend on timing. Its definitions are pickled by value, as those of a script are.
"""

from __future__ import annotations

import random
import uuid

DEFINITIONS = """
import calendar, functools, sys
import numpy as np

SETTINGS = {"offset": 0}

def initialize(table):
    global TABLE
    TABLE = table
    table[0] += 1

def bump(box):
    box[0] += 1
    return int(box[0])

def read_settings(box):
    return bump(box), SETTINGS["offset"], calendar.firstweekday()

def read_table(box):
    # A node may use several deputies, each with its own table. So count this process's reads too.
    return bump(box), bump(TABLE) - bump(vars(sys).setdefault(RUN, [0]))

def accumulate(total, box):
    total[0] += bump(box)
    return int(total[0])

class Model:
    def __init__(self, total):
        self.total = total

    def __call__(self, box):
        return accumulate(self.total, box)

    fit = __call__

def refill(box, count):
    for box[0] in range(count):
        yield box

def disturb(count):
    for SETTINGS["offset"] in range(count):
        yield [count]
"""
SMALL = ["[0]", "{0: 3}", "bytearray(4)", "np.zeros(4)"]
BOXES = [*SMALL, "np.zeros(5000)", "np.zeros(20_000)"]
STATEFUL = ["Model(total)", "Model(total).fit", "functools.partial(accumulate, total)"]


def generate_step(choose, has_initializer):
    """Return the lines of one step, which uses its callable twice."""
    function = choose([*STATEFUL, "read_settings", "read_table" if has_initializer else "bump"])
    count = choose([2, 3, 6])
    # The copies of a callable in several chunks differ, as the reference says.
    chunk = count if function in STATEFUL else choose([2, count])
    option = choose(["", "", f"chunksize={chunk}", f"chunksize={chunk}", "buffersize=2"])
    inputs = [f"[box] * {count}", f"(box for _ in range({count}))"]
    if function != "read_table" and (option or function not in STATEFUL):  # order does not matter
        inputs += [f"[[n] for n in range({count})]", f"refill({choose(SMALL)}, {count})"]
    if "buffersize" not in option:
        inputs.append(f"disturb({count})")
    if function == "read_table" and "chunksize" in option:
        option = f"chunksize={count}"
    mapped = f"sorted(pool.map(function, {choose(inputs)}, {option}))"
    call = choose([mapped, mapped, f"pool.submit(function, {choose(['box', 'box=box'])}).result()"])
    return [
        f"total, box = {choose(['[0]', *BOXES[3:]])}, {choose(BOXES)}",
        f"function = {function}",
        f"results.append({call})",
        choose(["pass", "pass", "bump(total)", "bump(box)", "SETTINGS['offset'] += 1"]),
        f"results.append(({call}, int(total[0]), int(box[0])))",
    ]


def generate_program(seed):
    """Return the source. Its `OPTIONS` are the settings of the executor."""
    choose = random.Random(seed).choice
    options = choose(["", f"initializer=initialize, initargs=({choose(BOXES)},)"])
    steps = [line for _ in range(3) for line in generate_step(choose, bool(options))]
    body = "\n    ".join(["results = []", *steps, "return results"])
    return f"OPTIONS = dict({options})\ndef run(pool):\n    {body}\n"


POOL_DEFINITIONS = """
rng, LARGE, cache, count = np.random.default_rng(0), np.arange(20_000), {}, 0

class Tally:
    calls = 0

def draw(_):
    return int(rng.choice(LARGE)), SETTINGS["offset"]

def remember(item):
    return cache.setdefault(item % 2, len(cache)), len(LARGE)

def increment(_):
    global count
    count, Tally.calls = count + 1, Tally.calls + 2
    return count, Tally.calls, bump(LARGE)

def read_all(_):
    return count, len(cache), Tally.calls, int(LARGE[0])
"""
POOL_CALLS = ["pool.apply({}, [1])", "pool.map({}, range(5), 5)", "list(pool.imap({}, [3]))"]
POOL_CALLS += [
    "sorted(pool.map({}, [2] * 6, 1))",
    "pool.apply_async(functools.partial({}, 0)).get()",
]


def generate_pool_program(seed):
    """Return the source of a program with state in the one worker of a pool."""
    choose = random.Random(seed).choice
    functions = ["draw", "remember", "increment", "read_all"]
    calls = [choose(POOL_CALLS).format(choose(functions)) for _ in range(8)]
    options = choose(["", f"initializer=initialize, initargs=({choose(BOXES)},)"])
    body = "\n    ".join(["results = []", *(f"results.append({call})" for call in calls)])
    run = f"def run(pool):\n    {body}\n    return results\n"
    return f"{POOL_DEFINITIONS}\nOPTIONS = dict({options})\n{run}"


def run_program(source, create_executor, **settings):
    """Return the program's results on a new executor."""
    program = {"__name__": "__main__", "RUN": f"reads of {uuid.uuid4()}"}
    exec(DEFINITIONS + source, program)
    with create_executor(**program["OPTIONS"], **settings) as pool:
        return program["run"](pool)
