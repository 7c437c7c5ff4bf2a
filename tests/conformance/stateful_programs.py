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
import dataclasses, enum
RATE, LARGE, NAMES, MISSING = 1, np.arange(20_000), dict.fromkeys(range(3000), 1), object()
model, memo = None, {}

class Mode(enum.Enum):
    PLAIN, DOUBLE = 1, 2

@dataclasses.dataclass
class Scorer:
    mode: Mode = Mode.PLAIN
    fallback: object = None
    instance, bias = None, 0

    def __call__(self, item):
        return self.mode.value * build() + Scorer.bias + item, self.fallback is None

    score = __call__

@dataclasses.dataclass
class Row:
    number: int

    def __radd__(self, other):
        return other + self.number * RATE

def build():
    return RATE + int(LARGE[0]) + NAMES[0] + SETTINGS["offset"]

def in_global(item):
    global model
    model = model or build()
    return model + item, RATE

def in_undefined_global(item):
    global late
    try:
        return late + item
    except NameError:
        late = build()
        return late + item

def in_dict(item):
    return memo.setdefault("model", build()) + item

def in_class(item):
    Scorer.instance = Scorer.instance or build()
    return Scorer.instance + item

def in_default(item, known=[]):
    known += [] if known else [build()]
    return known[0] + item

@functools.cache
def load():
    return build()

def in_cache(item):
    return load() + item

def to_row(item, default=MISSING):
    return Row(build() + item), default is MISSING

def weigh(weights, item):
    return int(weights[0]) * in_global(item)[0]

def from_initializer(item):
    return int(TABLE[0]) + in_global(item)[0]
"""
POOL_FUNCTIONS = [
    "in_global",
    "in_undefined_global",
    "in_dict",
    "in_class",
    "in_default",
    "in_cache",
    "to_row",
]
POOL_FUNCTIONS += ["Scorer()", "Scorer(Mode.DOUBLE, [1]).score", "(lambda item: in_dict(item))"]
POOL_FUNCTIONS += ["functools.partial(weigh, np.full(9000, len(results)))"]
POOL_CHANGES = ["pass", "RATE += 1", "RATE = 1", "LARGE[0] += 1", "LARGE = LARGE + 1"]
POOL_CHANGES += ["NAMES[0] += 1", "Scorer.bias += 1", "SETTINGS['offset'] += 1"]
POOL_ITEMS = ["range(4)", "[Row(1), Row(2), 3]", "map(Row, range(3))"]


def generate_pool_program(seed):
    """Return a program with settings, caches and classes, for a pool or an executor.

    Its caches depend only on the settings, so the rule of nodes determines its results.
    """
    choose = random.Random(seed).choice
    options = choose(["", f"initializer=initialize, initargs=({choose(BOXES)},)"])
    functions = POOL_FUNCTIONS + ["from_initializer"] * bool(options)
    functions, lines = [choose(functions) for _ in range(3)], []
    for _ in range(10):
        function, items = choose(functions), choose(POOL_ITEMS)
        method = choose(["pool.map", "imap"])
        mapped = f"list({method}({function}, {items}, chunksize={choose('123')}))"
        call = choose([mapped, mapped, f"call({function}, {choose(['1', 'Row(2)'])})"])
        lines += [choose(POOL_CHANGES), f"results.append(repr({call}))"]
    body = "\n    ".join(lines)
    return f"""{POOL_DEFINITIONS}
OPTIONS = dict({options})
def run(pool):
    global RATE, LARGE
    results, imap = [], getattr(pool, "imap", pool.map)
    def call(function, item):
        is_pool = hasattr(pool, "apply")
        return pool.apply(function, [item]) if is_pool else pool.submit(function, item).result()
    {body}
    return results
"""


def run_program(source, create_executor, **settings):
    """Return the program's results on a new executor."""
    program = {"__name__": "__main__", "RUN": f"reads of {uuid.uuid4()}"}
    exec(DEFINITIONS + source, program)
    with create_executor(**program["OPTIONS"], **settings) as pool:
        return program["run"](pool)
