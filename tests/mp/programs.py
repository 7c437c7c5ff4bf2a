"""Generates small programs, and compares their output under `dsm_native.mp` and `multiprocessing`.

    python programs.py FIRST_SEED COUNT

A program has no race, so each difference is a fault. It runs as the main script of its own process.
"""

import atexit
import difflib
import faulthandler
import gc
import importlib
import os
import random
import signal
import sys
import tempfile
import threading
import traceback
import types
from pathlib import Path

import lifetime_programs
import manager_programs

TIME_LIMIT_S = 60
IMPORTS = {
    "standard": "import multiprocessing as mp; from concurrent.futures import ProcessPoolExecutor",
    "ours": "import dsm_native.mp as mp; from dsm_native.mp import ProcessPoolExecutor",
}
DEFINITIONS = """
import collections, copyreg, dataclasses, datetime, enum, functools, itertools, operator, pathlib
import re, signal, sys, threading, zlib
from multiprocessing.reduction import ForkingPickler

TABLE, COUNT = {"set": "at import"}, 0
Pair = collections.namedtuple("Pair", "a b")
Color = enum.Enum("Color", "RED GREEN")

@dataclasses.dataclass
class Box:
    items: list
    def add(self, item):
        self.items.append(len(self.items))
        return self.items
    __call__ = add
    @classmethod
    def wrap(cls, item): return cls([item])

class Hops:
    def __init__(self, hops=0): self.hops = hops
    def __reduce__(self): return type(self), (self.hops + 1,)
class Registered(Hops): pass
class Copyreg(Hops): pass
ForkingPickler.register(Registered, lambda value: (Registered, (value.hops + 10,)))
copyreg.pickle(Copyreg, lambda value: (Copyreg, (value.hops + 100,)))
class Refusal(Exception): pass
class Unpicklable:
    def __reduce__(self): raise Refusal("not picklable")

def np():
    import numpy
    return numpy
def frozen(array):
    array.flags.writeable = False
    return array
def cycle(n):
    items = [n]
    items.append(items)
    return items

def describe(value, seen):
    kind = type(value).__name__
    if isinstance(value, (str, bytes)) and len(value) > 400:
        return kind, zlib.crc32(repr(value).encode())
    if isinstance(value, BaseException):
        text = re.sub("0x[0-9a-f]+", "", str(value))
        return kind, text, type(value.__cause__).__name__, getattr(value, "detail", None)
    if isinstance(value, (list, dict, set, bytearray, Box, Hops)) or kind == "ndarray":
        if id(value) in seen:
            return "same as", seen[id(value)][0]
        seen[id(value)] = len(seen), value
    if kind == "ndarray":
        layout = value.dtype.str, value.shape, value.flags.writeable, value.flags.f_contiguous
        return layout, zlib.crc32(value.tobytes())
    if isinstance(value, (Box, Hops)): return kind, describe(vars(value), seen)
    if isinstance(value, dict): return kind, [describe(item, seen) for item in value.items()]
    if isinstance(value, (list, tuple)): return kind, [describe(item, seen) for item in value]
    return kind, repr(value)

def echo(item): return item
def twice(item): return item, item
def view(item): return describe(item, {})
def with_options(item, *, options): return item, options
def mutate(item):
    if isinstance(item, list): item.append(len(item))
    elif isinstance(item, dict): item[len(item)] = None
    elif type(item).__name__ == "ndarray" and item.flags.writeable: item += 1
    return item
def read_global(item): return TABLE
def count(item):
    global COUNT
    COUNT += 1
    return COUNT, mp.current_process().name
def environment(item):
    process, threads = mp.current_process(), threading.active_count()
    handlers = [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM)]
    return type(process).__name__, process.daemon, threads, handlers, __name__, sys.argv[1:]
def fail(kind, item):
    if item is not ...: return item
    if kind is Unpicklable: raise ValueError(Unpicklable())
    error = kind(2, "failed")
    error.detail = [1]
    raise error
def spoil(item): return Unpicklable() if item is ... else 0
def initialize(value): TABLE["initialized"] = value

def broken(items):
    yield from items
    raise Refusal("in the iterator")
def attempt(function):
    try: return function()
    except BaseException as error: return "raised", error
def drain(results, count): return [attempt(lambda: next(results)) for _ in range(count)]
def unordered(results): return sorted(map(repr, map(view, results)))
def with_callbacks(method, *args):
    calls = []
    def note(value): calls.append((value, threading.current_thread() is threading.main_thread()))
    result = method(*args, callback=note, error_callback=lambda error: note(["error", error]))
    return attempt(result.get), result.ready(), result.successful(), calls
def show(function): print(view(attempt(function)), flush=True)
"""
DEFINITIONS += manager_programs.DEFINITIONS + lifetime_programs.DEFINITIONS
ITEMS = [
    "n", "n / 3", "7 ** (20 * n)", "None", "'é' * n", "str(n) * 9000", "bytes([n]) * 70_000",
    "bytearray(n)", "[n]", "{'n': n, 'in': shared}", "shared", "(shared, shared)", "{n, 1}",
    "cycle(n)", "Box(shared)", "Pair(n, [n])", "Color.RED", "Hops()", "Registered()", "Copyreg()",
    "collections.Counter(str(n))", "collections.defaultdict(list, a=shared)", "range(n)",
    "datetime.date(2020, 1, 1 + n % 9)", "pathlib.Path(str(n))", "KeyError(n)", "len",
    "np().float32(n)", "np().arange(n)", "np().full(20_000, n)", "np().ones((90, 70)).T",
    "np().arange(9000)[::2]", "frozen(np().arange(n * 500))", "np().array(n, '>i2')",
]  # fmt: skip
SHARED, SHARED_ARRAYS = ["[]", "{}", "Box([])"], ["np().zeros(3)", "np().zeros(9000)"]
FUNCTIONS = [
    "echo", "twice", "view", "mutate", "mutate", "read_global", "environment", "callable",
    "Box([])", "Box([]).add", "Box.wrap", "functools.partial(with_options, options=shared)",
    "operator.attrgetter('__class__.__name__')", "None",
]  # fmt: skip
ERRORS = ["KeyError", "OSError", "Refusal", "Unpicklable"]
SOURCES = ["items", "tuple(items)", "iter(items)", "(x for x in items)", "collections.deque(items)"]
# The standard chunk size depends on how many workers are alive, so these exclude recycling. Ours is
# smaller, which shows only in a shared array, so they exclude that too.
DEFAULT_CHUNK_CALLS = [
    "pool.map({f}, {source})",
    "with_callbacks(pool.starmap_async, {f}, list(zip({source})))",
]
POOL_CALLS = [
    "pool.map({f}, {source}, {chunk})",
    "pool.starmap({f}, zip({source}), {chunk})",
    "with_callbacks(pool.map_async, {f}, {source}, {chunk})",
    "[with_callbacks(pool.apply_async, {f}, [x]) for x in items[:4]]",
    "[attempt(r.get) for r in [pool.apply_async({f}, (x,)) for x in items]]",
    "pool.apply(with_options, (shared,), dict(options=items))",
    "drain(pool.imap({f}, {source}, {chunk}), len(items) + 1)",
    "drain(pool.imap({f}, broken(items), {chunk}), len(items) + 2)",
    "drain(pool.imap({f}, {source}), 2)",
    "unordered(drain(pool.imap_unordered({f}, {source}), len(items) + 1))",
    "unordered(pool.imap_unordered({f}, {source}, {chunk}))",
]
EXECUTOR_CALLS = [
    "drain(pool.map({f}, {source}, chunksize={chunk}), len(items) + 1)",
    "drain(pool.map({f}, {source}), 2)",
    "list(pool.map({f}, broken(items)))",
    "list(pool.map(Pair, {source}, itertools.count(), chunksize={chunk}))",
    "[attempt(future.result) for future in [pool.submit({f}, x) for x in items]]",
    "pool.submit(with_options, shared, options=items).result()",
]
POOL_ENDINGS = [
    "last = pool.map_async(abs, [-1], 1); pool.close(); pool.join(); show(lambda: last.get(0))",
    "show(pool.join); pool.terminate(); pool.join(); show(lambda: pool.map(abs, []))",
    "with pool: show(lambda: drain(pool.imap(abs, itertools.count()), 3))",
    "pool.close(); show(lambda: pool.imap(abs, [1])); show(pool.__enter__)",
]
EXECUTOR_ENDINGS = [
    "last = pool.map(abs, range(30)); pool.shutdown(); show(lambda: list(last))",
    "pool.shutdown(cancel_futures=True); show(lambda: pool.submit(abs, 1))",
    "pool.submit(print, 'after the end of the script')",
]
ENDINGS = ["sys.exit(3)", "raise Refusal", "pass"]


def generate_step(choose, calls, has_state):
    """Return the lines that create some items, pass them to the pool and show them again."""
    count = choose([0, 1, 2, 5, 9, 17, 40])
    item = choose(["{}", "{}", "{} if n % 2 else {}", "[{}, {}]"])
    template = choose(calls)
    has_chunksize = template not in DEFAULT_CHUNK_CALLS
    lines = [f"shared = {choose(SHARED + SHARED_ARRAYS * has_chunksize)}"]
    lines += [f"items = [{item.format(choose(ITEMS), choose(ITEMS))} for n in range({count})]"]
    function = choose(FUNCTIONS + ["count"] * 5 * has_state)
    if count and choose(range(4)) == 0:  # one failure, because the first of several is a race
        function, item = choose(
            [(f"functools.partial(fail, {kind})", "...") for kind in ERRORS]
            + [("spoil", "..."), ("callable", "Unpicklable()")]
        )
        lines += [f"items[{choose(range(count))}] = {item}"]
    # With a size of 0, the standard pool's `map` runs nothing, and returns None for each item.
    sizes = [0 if "imap" in template or "chunksize=" in template else 1, 1, 2, 3, 50]
    call = template.format(f=function, source=choose(SOURCES), chunk=choose(sizes))
    return [*lines, f"show(lambda: {call})", "show(lambda: shared)"]


def generate(seed):
    """Return the main block of a program. Any 33 in a row have each kind with each start method."""
    method = {0: "spawn", 1: "forkserver"}.get(seed // 3 % 11, "fork")
    kinds = generate_pool_lines, manager_programs.generate_lines, lifetime_programs.generate_lines
    lines = kinds[seed % 3](random.Random(seed).choice, method)
    return "\n    ".join(["if __name__ == '__main__':", "from time import sleep", *lines]) + "\n"


def generate_pool_lines(choose, method):
    is_pool, workers = choose([True, True, False]), choose([1, 1, 2, 3])
    recycling = choose([None, None, 1, 3]) if is_pool and method == "fork" else None
    lines = ["TABLE['set'] = 'before the pool'"]
    context = choose(["mp", f"mp.get_context({method!r})"])
    if context == "mp":
        lines += [f"mp.set_start_method({method!r})"]
    initializer = choose(["None, ()", "initialize, (Registered(),)"])
    if is_pool:
        lines += [f"pool = {context}.Pool({workers}, {initializer}, {recycling})"]
    else:
        lines += [f"pool = ProcessPoolExecutor({workers}, {context}, {initializer})"]
    lines += ["TABLE['set'] = 'after the pool'"]
    for _ in range(choose([1, 2, 4, 6])):
        calls = POOL_CALLS + DEFAULT_CHUNK_CALLS * (not recycling) if is_pool else EXECUTOR_CALLS
        lines += generate_step(choose, calls, has_state=is_pool and workers == 1)
    if recycling and workers > 1:  # which process gets a call is a race
        lines.remove("TABLE['set'] = 'after the pool'")
    # The standard classes can hang if they end while an abandoned call is being transferred.
    lines += [f"while pool.{'_cache' if is_pool else '_pending_work_items'}: sleep(0.001)"]
    lines += [choose((POOL_ENDINGS if is_pool else EXECUTOR_ENDINGS) + ENDINGS)]
    return lines


def run(path):
    """Return the output and exit status of a script. A fork saves the time of its imports."""
    with tempfile.TemporaryFile("a+") as output:
        if (pid := os.fork()) == 0:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            faulthandler.register(signal.SIGALRM, chain=True)
            signal.alarm(TIME_LIMIT_S)
            try:
                script = sys.modules["__main__"] = types.ModuleType("__main__")
                script.__file__ = str(path)
                sys.modules["__mp_main__"] = script
                exec(path.read_text(), vars(script))
            except BaseException as error:
                print(*traceback.format_exception_only(error))
            threading._shutdown()
            atexit._run_exitfuncs()
            print("the end", flush=True)
            os._exit(0)
        status = os.waitpid(pid, 0)[1]
        output.seek(0)
        return [*output, f"status {status}\n"]


def compare(seed, path):
    """Return the differences between the two runs of a program."""
    path.write_text(IMPORTS["standard"] + DEFINITIONS + generate(seed))
    for _ in range(10):  # at exit, the standard executor sometimes writes to a closed pipe
        if (expected := run(path))[-2:] == ["the end\n", "status 0\n"]:
            break
    else:
        return ["the program does not end with the standard library\n", *expected]
    path.write_text(IMPORTS["ours"] + DEFINITIONS + generate(seed))
    return list(difflib.unified_diff(expected, run(path), *IMPORTS, n=0))


def main(first, count):
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    for module in ("numpy", "dataclasses", "dsm_native.mp.pool", "dsm_native.mp._executor"):
        importlib.import_module(module)
    for module in ("popen_fork", "synchronize", "managers"):
        importlib.import_module(f"multiprocessing.{module}")
    gc.freeze()
    folder, different = Path(tempfile.mkdtemp()), 0
    for seed in range(first, first + count):
        if lines := compare(seed, folder / "program.py"):
            different += 1
            print(f"seed {seed}:", generate(seed), *(x[:600] for x in lines), sep="\n", flush=True)
    (folder / "program.py").unlink()
    folder.rmdir()
    print(f"{different} of {count} programs differ")
    return different > 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
