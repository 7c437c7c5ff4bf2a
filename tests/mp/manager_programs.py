"""Generates the programs of programs.py that call the proxies of a manager.

Each call runs in the parent or in a worker. The programs avoid the differences that the reference
lists, and compare only the built-in class of an error.
"""

import sys

DEFINITIONS = """
import array, copy, fractions, queue
class Cell:
    def __init__(self, number): self.number = number
    def __eq__(self, other): return type(other) is Cell and self.number == other.number
    def __hash__(self): return self.number
    def __repr__(self): return f"Cell({self.number})"
class Handle:
    def __init__(self, number): self.number = number
    def __reduce__(self): raise Refusal("needs its reducer")
    def __repr__(self): return f"Handle({self.number})"
ForkingPickler.register(Handle, lambda value: (Handle, (value.number,)))

def inside(context, function):
    with context: return function()
def grow(items):
    for count, item in enumerate(items):
        if count < 3: items.append(count)
        yield item
def through_pipe(store, load):
    reader, writer = mp.Pipe(False)
    with reader:
        with writer: store(writer)
        with load() as writer: writer.send("piped")
        return reader.recv()
RETAINED = []  # collecting a standard proxy can close the connection that its twin is using
def evaluate(call, proxies):
    RETAINED.append(proxies)
    try: return view(eval(call, globals() | proxies))
    except Exception as error:
        return [kind.__name__ for kind in (
            KeyError, IndexError, AttributeError, TypeError, RuntimeError, ValueError,
            OverflowError, Refusal, queue.Empty, queue.Full, Exception,
        ) if isinstance(error, kind)][0]
"""
KEYS = [
    "0", "1", "1.0", "True", "'a'", "b'a'", "b'\\x80'", "None", "2.5", "(1, 'a')", "(1.0, 'a')",
    "2**70", "frozenset([1])", "1j", "Color.RED", "pathlib.Path('a')", "Pair(1, 'a')",
    "fractions.Fraction(5, 2)", "datetime.date(2020, 1, 1)",
]  # fmt: skip
VALUES = [
    *KEYS, "2**62", "'é' * 100", "'x' * 70_000", "b'\\x80' * 300", "b''", "[1, [2]]", "{'n': 1}",
    "Box([1])", "Cell(1)", "Handle(3)", "[Handle(4)]", "bytearray(2)", "range(3)", "len",
]  # fmt: skip
ANY_VALUES = [*VALUES, "cycle(1)", "np().arange(9000)", "np().ones((3, 2)).T", "Unpicklable()"]
ANY_VALUES += ["[np().ones((90, 70)).T, bytes(70_000)]", "(Handle(1), np().arange(9000))"]
SEMAPHORE_CALLS = ["p.acquire(False)", "p.acquire(timeout=0.001)", "p.release()"]
QUEUE_CALLS = [
    "p.put({any}, False)", "p.put({any}, timeout=0.001)", "p.get_nowait()", "p.get(True, 0.001)",
    "p.get(timeout=-1)", "p.qsize(), p.empty(), p.full()", "p.task_done()",
    "p.empty() and through_pipe(p.put, p.get)",
]  # fmt: skip
LOCK_CALLS = ["p.acquire(), p.release()", "p.acquire(True, None), p.release()", "p.release()"]
CALLS = {
    "list(range({size}))": [
        "p.append({value})", "p.extend([{value}, *range({size})])", "p.insert({i}, {value})",
        "p.pop()", "p.pop({i})", "p.remove({key})", "p[{i}]", "p[{i}:{j}]", "p[::-3]", "len(p)",
        "p.__setitem__({i}, {value})", "p.__setitem__(slice({i}, {j}), [{value}])",
        "p.__delitem__({i})", "p.__delitem__(slice({i}, {j}))", "p.index({key})", "p.count({key})",
        "{key} in p", "p.reverse()", "p.sort(key=repr)", "p + [1]", "list(grow(p))", "str(p)",
        "list(reversed(p))", "copy.deepcopy(other)", "other.__imul__({i} % 3)[:]", "p._getvalue()",
        "p.__delitem__(slice({i}, None, 2))", "p.__delitem__(slice(None, {j}, -3))",
        "p.extend([Pair({key}, n) for n in range(40)])", "p.count(({key}, 1))",
        "p._callmethod('count', (1,))", "through_pipe(p.append, p.pop)",
    ],
    "dict(dict.fromkeys(range({size})))": [
        "p.__setitem__({key}, {any})", "p[{key}]", "p.get({key}, 5)", "p.pop({key})", "p[[]]",
        "p.pop({i}, None)", "p.__delitem__({key})", "p.popitem()", "p.setdefault({key}, {value})",
        "p.update([({key}, 1), ({i}, {any})], b=2)", "p.update(dict.fromkeys(range({size}), {j}))",
        "[p.pop(n, 0) for n in range({size})]", "p.clear()", "p.keys()", "p.values()", "p.items()",
        "p.copy()", "dict(p)", "len(p)", "{key} in p", "isinstance(p, mp.managers.DictProxy)",
        "p.update(inner=other), p['inner'].append({i}), p.__delitem__('inner'), other[:]",
    ],
    "Namespace(a={i})": [
        "p.a", "p.b", "setattr(p, 'a', {value})", "setattr(p, 'b', {value})", "delattr(p, 'a')",
        "str(p)", "isinstance(p, mp.managers.BaseProxy)",
    ],
    "Value('i', {i})": ["p.value", "p.get()", "p.set({any})", "setattr(p, 'value', {any})"],
    "Array('b', range({size} % 128))": [
        "p[{i}]", "p[{i}:{j}]", "list(p)", "len(p)", "len(p) and p.__setitem__(0, {key})",
        "p.__setitem__(slice({i}, {j}), p[{i}:{j}][::-1])",
    ],
    "Queue({i})": QUEUE_CALLS,
    "JoinableQueue(1)": QUEUE_CALLS,
    "Lock()": [*LOCK_CALLS, "inside(p, lambda: (p.acquire(False), p.acquire(timeout=0.001)))"],
    "RLock()": [*LOCK_CALLS, "inside(p, lambda: (p.acquire(False), p.release()))"],
    "Semaphore({size} % 3)": SEMAPHORE_CALLS,
    "BoundedSemaphore(2)": SEMAPHORE_CALLS,
    "Condition()": [
        *LOCK_CALLS, "p.notify()", "p.wait(0)", "inside(p, p.notify_all)",
        "inside(p, lambda: (p.wait(0.001), p.wait_for(lambda: {i}, 0.001)))",
    ],
    "Event()": ["p.set()", "p.clear()", "p.is_set()", "p.wait(0.001)", "p.wait(-1)"],
    "Barrier(1 + {i} % 2)": [
        "p.wait(0.001)", "p.abort()", "p.reset()", "p.parties, p.n_waiting, p.broken",
    ],
}  # fmt: skip
if sys.version_info >= (3, 14):
    CALLS["set(range({size}))"] = [
        "p.add({i})", "p.discard({key})", "p.remove({i})", "{key} in p", "sorted(p.copy())",
        "p.update(range({size}))", "p.difference_update(range({j}))", "p.isdisjoint([{i}])",
        "p.intersection_update(range({size}))", "p.symmetric_difference_update([{i}, {j}])",
        "sorted(p - set([{i}]))", "p <= set(range({size}))", "p.clear()", "len(p)",
    ]  # fmt: skip


def generate_lines(choose, method):
    """Return the lines of a main block."""

    def fill(template):
        numbers = {"i": choose(range(-4, 5)), "j": choose(range(-4, 50))}
        values = {"key": choose(KEYS), "value": choose(VALUES), "any": choose(ANY_VALUES)}
        return template.format(size=choose([0, 1, 5, 40, 120, 600]), **numbers, **values)

    lines = [f"context = mp.get_context({method!r})", "manager = context.Manager()"]
    lines += ["pool, other = context.Pool(1), manager.list([0])"]
    lines += ["show(lambda: pool.apply(count, [0]))"]
    for _ in range(5):
        kind = choose([*CALLS, *[*CALLS][:2] * 2])
        lines += [f"proxies = dict(p=manager.{fill(kind)}, other=other)"]
        for _ in range(2 * len(CALLS[kind])):
            call = repr(fill(choose(CALLS[kind])))
            where = choose(["evaluate({}, proxies)", "pool.apply(evaluate, ({}, proxies))"])
            lines += [f"print({call}, {where.format(call)}, flush=True)"]
    ending = "manager.shutdown(); print(isinstance(attempt(other.pop)[1], (OSError, EOFError)))"
    return [*lines, "pool.close(); pool.join()", choose([ending, "pass", "raise Refusal"])]
