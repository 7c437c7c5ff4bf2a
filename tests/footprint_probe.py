"""Uses entry points of the package in a new process, and reports how that process has changed.

Usage: footprint_probe.py CLUSTER FOLDER LIBRARIES ENTRY...

Each line of input is run as a statement, and is answered by a JSON list of the changes so far. A
change is a column and a name, as in the table of docs/limits.md. A detail may follow a colon.
"""

import atexit
import contextlib
import copyreg
import ctypes
import gc
import importlib
import json
import logging
import multiprocessing
import os
import random
import re
import resource
import signal
import socket
import sys
import threading
import warnings
import weakref
from _signal import getsignal  # the package may wrap it
from functools import partial
from multiprocessing.reduction import ForkingPickler

import psutil

ENTRIES = {
    "import dsm_native": "",
    "dsm.freeze": "kept = dsm.freeze({'rows': [*range(2000)], 'array': numpy.ones(20_000)})",
    "dsm.share": "kept = dsm.share(numpy.ones(10)), dsm.zeros(10)",
    "dsm.open_frozen": "kept = dsm.open_frozen(folder + '/rows', build=lambda: [numpy.ones(9)])",
    "dsm.open": "cluster = enter(dsm.open(name, **small)); cluster['key'] = 1",
    "dsm.Cluster": "cluster = enter(dsm.Cluster(1, name=name, **small)); cluster['key'] = 1",
    "data_dir=": "cluster = enter(dsm.open(name, data_dir=folder, **small)); cluster['key'] = 1",
    'write="back"': """
from dsm_native._store.cache import maintenance
maintenance._SAVER_LINGER_S = float("inf")
cluster = enter(dsm.open(name, **small))
cache = cluster.cache("rows", store=dsm.stores.SQLite(folder + "/rows.db", "rows"), write="back")
cache["key"] = 1
""",
    "cluster.map": "cluster = enter(dsm.open(name, nodes=1, **small)); [*cluster.map(abs, [1])]",
    "cluster.actor": """
cluster = enter(dsm.open(name, **small))
(actor := cluster.actor(dict)).get("key").result()
""",
    "dsm_native.joblib_backend": """
import dsm_native.joblib_backend
cluster = enter(dsm.open(name, nodes=2, **small))
enter(joblib.Parallel(2, backend="dsm_native"))(joblib.delayed(abs)(one) for one in range(2))
""",
    "dsm_native.mp": "from dsm_native import mp",
    "mp.Queue": """
from dsm_native import mp
kept = mp.Queue(), mp.JoinableQueue(), mp.SimpleQueue()
for queue in kept:
    queue.put(1), queue.get()
""",
    "mp.Pool": "from dsm_native import mp; enter(mp.Pool(1)).map(abs, [1])",
    "mp.ProcessPoolExecutor": """
from dsm_native import mp
enter(mp.ProcessPoolExecutor(1)).submit(abs, 1).result()
""",
    "mp.Manager": "from dsm_native import mp; (kept := enter(mp.Manager()).dict())['key'] = 1",
    "dsm_native.torch": """
from dsm_native.torch import DataLoader
next(batches := iter(DataLoader(torch.ones(9), num_workers=1)))
""",
}
# The effects of importing these modules are not the package's.
STANDARD = """
asyncio concurrent.futures.process concurrent.futures.thread copyreg faulthandler hashlib
logging.handlers mmap multiprocessing.forkserver multiprocessing.managers multiprocessing.pool
multiprocessing.popen_fork multiprocessing.queues multiprocessing.resource_sharer
multiprocessing.shared_memory multiprocessing.synchronize pickle queue random selectors socket
sqlite3 subprocess tempfile traceback numpy
"""
PATCHABLE = {*sys.stdlib_module_names, "torch", "numpy", "joblib"}
HOOK_LISTS = "meta_path", "path_hooks", "path"
PR_SET_CHILD_SUBREAPER = 36

registered = set()


def describe(value):
    """Return the module and the name of a function, a class or the class of an object."""
    while isinstance(value, partial):
        value = value.func
    value = value if hasattr(value, "__qualname__") else type(value)
    return f"{getattr(value, '__module__', '')}.{value.__qualname__}"


def record_calls(module, function, name):
    """Record each call of a function, because Python has no list of the handlers that it adds."""
    original = getattr(module, function)

    def register(*args, **kwargs):
        registered.add(f"{name}: {describe(args[0])}" if args else name)
        return original(*args, **kwargs)

    setattr(module, function, register)


def list_attributes():
    """Return the functions and classes in other packages' modules, and those in their classes."""
    found = {}
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in PATCHABLE and type(module) is type(sys):
            owners = [(name, module)] + [
                (f"{name}.{key}", value)
                for key, value in vars(module).copy().items()
                if issubclass(type(value), type) and vars(value).get("__module__") == name
            ]
            for prefix, owner in owners:
                for key, value in vars(owner).copy().items():
                    if callable(value) or hasattr(type(value), "__get__"):
                        found[f"{prefix}.{key}"] = value
    return found


def is_ours(value):
    """Return whether the package defines a function. It may patch a module that it loads."""
    value = value.func if type(value) is partial else value
    code = value.__code__ if type(value) is type(is_ours) else None
    return code is not None and f"{os.sep}dsm_native{os.sep}" in code.co_filename


def list_foreign_reducers(table):
    """Return the entries that change how the classes of other packages are pickled."""
    return {kind: one for kind, one in table.items() if not describe(kind).startswith("dsm_native")}


def read_signal_masks():
    with open("/proc/thread-self/status") as status:
        return [int(mask, 16) for mask in re.findall(r"Sig(?:Blk|Ign|Cgt):\s*(\w+)", status.read())]


def read_settings():
    found = {f"os.environ[{key!r}]": value for key, value in os.environ.items()}
    masks = read_signal_masks()
    for one in signal.Signals:
        found[one.name] = getsignal(one), [mask >> one - 1 & 1 for mask in masks]
    for key in dir(resource):
        if key.startswith("RLIMIT_"):
            found[key] = resource.getrlimit(getattr(resource, key))
    found["RLIMIT_LOCKS"] = resource.getrlimit(10)
    for number, key in enumerate(("stdin", "stdout", "stderr")):
        found[f"sys.{key}"] = getattr(sys, key), os.fstat(number).st_ino, os.get_blocking(number)
    loggers = {"root": logging.root, **logging.root.manager.loggerDict}
    for key, one in loggers.items():
        state = isinstance(one, logging.Logger) and (
            one.level, [*one.handlers], [*one.filters], one.disabled, not one.propagate
        )  # fmt: skip
        if state and any(state):
            found[f"logger {key}"] = state
    os.umask(umask := os.umask(0o22))
    signal.set_wakeup_fd(wakeup := signal.set_wakeup_fd(-1))
    return found | {
        "copyreg.pickle": list_foreign_reducers(copyreg.dispatch_table),
        "ForkingPickler.register": list_foreign_reducers(ForkingPickler._extra_reducers),
        "logging.lastResort": logging.lastResort,
        "random.seed": random.getstate(),
        "socket.setdefaulttimeout": socket.getdefaulttimeout(),
        "signal.set_wakeup_fd": wakeup,
        "os.nice": os.nice(0),
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count() > 0, [*gc.callbacks]),
        "sys.settrace": (sys.gettrace(), sys.getprofile()),
        "threading.settrace": (threading.gettrace(), threading.getprofile()),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "signal.setitimer": any(signal.getitimer(signal.ITIMER_REAL)),
        "warnings.filters": [*warnings.filters],
        "os.chdir": os.getcwd(),
        "os.umask": umask,
        "os.setpgid": os.getpgrp(),
        "os.sched_setaffinity": os.sched_getaffinity(0),
        "multiprocessing.set_start_method": multiprocessing.get_start_method(),
    }


def list_threads():
    threads = {*threading.enumerate()} - {threading.main_thread()}
    names = {re.sub(r" of .*|[-_ ]?\d+", "", one.name) for one in threads}
    known = {os.getpid(), *(one.native_id for one in threads)}
    return names | ({"native"} if {*map(int, os.listdir("/proc/self/task"))} - known else set())


def list_processes():
    """Return the module or script of each descendant, or "fork"."""
    own, found = psutil.Process(), set()
    for child in own.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if words := child.cmdline():  # a zombie has none
                programs = (one for one in words if re.fullmatch(r"dsm_native\.\w+|.*\.py", one))
                program = os.path.basename(next(programs, " ".join(words)))
                found.add("fork" if words == own.cmdline() else program)
    return found


class Snapshot:
    def __init__(self):
        self.attributes, self.settings = list_attributes(), read_settings()
        self.lists = {key: [*getattr(sys, key)] for key in HOOK_LISTS}
        self.threads, self.processes = list_threads(), list_processes()
        self.registered = registered.copy()

    def list_changes(self, before):
        other = self.registered - before.registered
        for key, value in self.attributes.items():
            if before.attributes[key] is not value if key in before.attributes else is_ours(value):
                other.add(key)
        for key in {*self.settings, *before.settings}:
            if self.settings.get(key) != before.settings.get(key):
                other.add(key)
        for key, entries in self.lists.items():
            if [one for one in entries if one in before.lists[key]] != before.lists[key]:
                other.add(f"sys.{key}")
            added = (one for one in entries if one not in before.lists[key])
            other |= {f"sys.{key}: {describe(one)} at {id(one)}" for one in added}
        return [
            *(("Threads", one) for one in self.threads - before.threads),
            *(("Processes", one) for one in self.processes - before.processes),
            *(("Hooks and patches", one) for one in other),
        ]


def main(name, folder, libraries, *entries):
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphans stay descendants
    multiprocessing.set_start_method("fork")
    for module in [*STANDARD.split(), *libraries.split()]:
        importlib.import_module(module)
    if torch := sys.modules.get("torch"):  # its first loader installs handlers
        [*torch.utils.data.DataLoader(torch.ones(1), num_workers=1)]
    weakref.finalize(main, int)  # the first one registers an exit handler
    record_calls(atexit, "register", "atexit")
    record_calls(threading, "_register_atexit", "threading._register_atexit")
    record_calls(sys, "addaudithook", "sys.addaudithook")
    # tests/style/test_fork_handlers.py lists each of these.
    record_calls(os, "register_at_fork", "os.register_at_fork")
    before = Snapshot()
    import dsm_native

    with contextlib.ExitStack() as stack:
        scope = {**sys.modules, "dsm": dsm_native, "enter": stack.enter_context}
        scope |= {"name": name, "folder": folder, "small": {"stripes": 16}}
        for entry in entries:
            exec(ENTRIES[entry], scope)
        for line in sys.stdin:
            exec(line, scope)
            print(json.dumps(Snapshot().list_changes(before)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
