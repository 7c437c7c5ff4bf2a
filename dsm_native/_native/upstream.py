"""The patches of other packages, and the uses of their private names.

`SYMBOLS` lists each private name with the fallback that applies if a release of its package drops
it. In a path, `()` stands for an instance. The tests check that each name exists, and run the
fallbacks. This module imports no optional package that the program has not imported itself.

These patches need no private name: `os._exit`, the pickler and resource tracker of
`multiprocessing` on a node, and glibc's thresholds.

Other files have these patches and settings, and docs/limits.md gives the consequences of all:

    _cluster/sigterm.py                `_signal.signal` and `_signal.getsignal`
    _values/arrays/copying_pools.py    Dask's "func_dumps", joblib's backend "multiprocessing", and
                                       the picklers of `multiprocess` and `dask.distributed`
    _values/arrays/other_picklers.py   loky's pickler, cloudpickle's dispatch table, and the
                                       `copyreg` entry of `AuthenticationString`
    _values/arrays/sent_copies.py      the reducers of `ForkingPickler` for arrays and tensors
    torch/_batches.py                  PyTorch's `default_collate_fn_map`, in a loader's worker

Compiled code reads the symbols of `dataclasses`, `enum`, `functools` and `zoneinfo` itself, and
those that show a wait for a future. It gives a future with a large result the field `_dsm_claim`.
It recognizes a dtype by the name of numpy's metaclass `_DTypeMeta`, and otherwise uses pickle.
CPython's private C functions have no fallback, so a build fails without them. They are declared in
free_threading.pxd, values/cpython_api.pxd and values/record_borrowing.pxi. The exception is
`_PyParkingLot_AfterFork`, which forks.pyx calls only if it exists. The import lock of `_imp` has
no fallback either: sqlite/connections.pyx holds it to delay a fork, and this file repairs it.

Other modules may use the underscored names that Python documents or exports, such as `_thread`,
`sys._getframe` and `asyncio._get_running_loop`, and may import the modules in `C_MODULES`.
An adapter may override the protected methods and fields of the class that it extends.
"""

from __future__ import annotations

import _imp
import _thread
import atexit
import contextlib
import gc
import operator
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator

from dsm_native._native.lifetime import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any, NoReturn

SYMBOLS = {
    "atexit:_run_exitfuncs": "A worker runs exit handlers last.",
    "threading:_shutdown": "Forked workers join threads last.",
    "threading:_register_atexit": "Executors finish their tasks in an ordinary exit handler.",
    "threading:Event()._cond._lock": "A helper thread notifies the callers of `futures.wait`.",
    "threading:Condition()._waiters": "A wait for futures does not lift the pace of results.",
    "concurrent.futures:Future()._condition": "`Future.result` does not lift the pace of results.",
    "concurrent.futures:Future()._waiters": "`futures.wait` does not lift the pace of results.",
    "concurrent.futures:Future()._done_callbacks": "Results count as unread until they are freed.",
    "importlib:_bootstrap": "Ctrl-C may interrupt a task's import, and pickling may import.",
    "importlib:_bootstrap._module_locks": (
        "`dsm_native.mp` imports more, and a fork does not wait for the imports of user threads. "
        "A node undoes the variables that an import has set."
    ),
    "concurrent.futures.process:_RemoteTraceback": "A remote traceback has the class of `Pool`.",
    "argparse:ArgumentParser()._actions": "Shells do not complete the names of clusters.",
    "dataclasses:_FIELD": "Frozen dataclasses with slots go through pickle.",
    "dataclasses:Field._field_type": "Frozen dataclasses with slots go through pickle.",
    "dataclasses:_dataclass_getstate": "Frozen dataclasses with slots go through pickle.",
    "dataclasses:_dataclass_setstate": "Frozen dataclasses with slots go through pickle.",
    "enum:Enum._value2member_map_": "A read calls the enum to find a member.",
    "functools:_lru_cache_wrapper": "Storing a script's cached function does not publish it.",
    "typing:_cleanups": "A class in an annotation may keep the globals of a `HostsPool` alive.",
    "xarray:Variable._data": "A fingerprint misses the values of an xarray object.",
    "zoneinfo:ZoneInfo._unpickle": "Time zones go through pickle.",
    "concurrent.futures.thread:_global_shutdown_lock": (
        "A fork that has waited for the import of thread pools reports an unlocked lock."
    ),
    "logging:root._cache": "Each submission reads the levels of all loggers.",
    "logging:_lock": "A fork waits for a background import without releasing this lock.",
    "logging:_handlerList": "A log handler that only an actor's object holds is not flushed.",
    "queue:_PySimpleQueue": "Under gevent, callbacks wait in a `queue.Queue`.",
    "subprocess:_args_from_interpreter_flags": "Nodes start without the interpreter's options.",
    "multiprocessing:Lock()._semlock.name": "A lock of the fork context fails in the worker.",
    "multiprocessing.connection:_ForkingPickler": "`mp.Pipe` has the standard speed.",
    "multiprocessing.connection:Connection._read": "`mp.Pipe` has the standard speed.",
    "multiprocessing.connection:Connection._recv": "`mp.Pipe` has the standard speed.",
    "multiprocessing.connection:Connection._send": "`mp.Pipe` has the standard speed.",
    "multiprocessing.reduction:ForkingPickler._extra_reducers": "Sockets cannot be arguments.",
    "multiprocessing.reduction:_reduce_method": "Messages with methods go through pickle.",
    "multiprocessing.reduction:_reduce_partial": "Messages with partials go through pickle.",
    "multiprocessing.resource_sharer:_resource_sharer": "A worker's unread tensors are unlimited.",
    "multiprocessing.resource_sharer:_resource_sharer._key": "Its unread tensors are unlimited.",
    "multiprocessing.resource_sharer:_resource_sharer._cache": "Unsent pickles leak descriptors.",
    "joblib._memmapping_reducer:ArrayMemmapForwardReducer": "max_nbytes has no effect.",
    "joblib._memmapping_reducer:TemporaryResourcesManager._clean_temporary_resources": (
        "max_nbytes has no effect."
    ),
    "joblib._memmapping_reducer:has_shareable_memory": "max_nbytes has no effect.",
    "distributed:Worker._instances": "A shared array is read-only as the result of a Dask task.",
    "gevent._hub_local:get_hub_if_exists": "A wait blocks the other greenlets of its thread.",
    "numpy.ma:MaskedArray()._fill_value": "A masked array is stored with an explicit fill value.",
    "ray.experimental.internal_kv:_internal_kv_put": "Hosts free broadcasts with the Ray job.",
    "ray.experimental.internal_kv:_internal_kv_del": "Hosts free broadcasts with the Ray job.",
    "ray.experimental.internal_kv:_internal_kv_get": "A slow call delays the others of its batch.",
    "ray.experimental.internal_kv:_internal_kv_exists": "Hosts free broadcasts with the Ray job.",
    "pandas:Index._simple_new": "Unpickling an index validates its labels.",
    "socketio:PubSubManager._get_logger": "Errors go to the logger `socketio`.",
    "loguru:logger._core": "Workers use their own sinks.",
    "loguru:logger._core.levels": "Workers use their own sinks.",
    "loguru:logger._core.handlers": "Workers use their own sinks.",
    "loguru:logger._core.min_level": "Workers use their own sinks.",
    "loguru:logger._core.activation_list": "Workers use their own sinks.",
    "loguru:logger._core.patcher": "Workers use their own sinks.",
    "loguru:logger._core.enabled": "Workers use their own sinks.",
    "loguru:_handler.Handler._protected_lock": "Workers use their own sinks.",
    "loguru:_recattrs.RecordException": "Workers use their own sinks.",
    "loguru:logger._options": "Workers use their own sinks.",
    "tqdm.std:TqdmDefaultWriteLock().locks": "tqdm's lock is pickled as tqdm does it.",
    "torch._utils:ExceptionWrapper": "A batch that cannot be pickled ends the loader's worker.",
    "torch:UntypedStorage._get_shared_fd": "Passing a shared tensor raises UsageError.",
    "torch:UntypedStorage._share_filename_cpu_": "Passing a shared tensor raises UsageError.",
    "torch:UntypedStorage._new_shared_fd_cpu": "Passing a shared tensor raises UsageError.",
    "torch:UntypedStorage._new_shared_filename_cpu": "Passing a shared tensor raises UsageError.",
}

# CPython's C modules that the package imports directly, because the public module is slow to import
# or is patched by gevent or by tests. Each entry has that public module and the names in both.
C_MODULES = {
    "_blake2": ("hashlib", "blake2b"),
    "_io": ("io", "open"),
    "_pickle": ("pickle", "PickleBuffer Pickler Unpickler dumps loads"),
    "_queue": ("queue", "Empty SimpleQueue"),
    "_socket": ("socket", "SHUT_RDWR SocketType"),
}


def find(symbol: str, default: Any = None) -> Any:
    """Return a listed symbol, or `default` if it does not exist or its module is not imported."""
    assert symbol in SYMBOLS, symbol
    module, _, path = symbol.partition(":")
    found = sys.modules.get(module, _MISSING)
    for name in path.split("."):
        found = getattr(found, name, _MISSING)
    return default if found is _MISSING else found


_MISSING: Any = object()


def has_all(*prefixes: str) -> bool:
    """Return whether all listed symbols with these prefixes exist."""
    return all(find(one, _MISSING) is not _MISSING for one in SYMBOLS if one.startswith(prefixes))


# ---- exit handlers and threads -------------------------------------------------------------------


def can_run_exit_handlers() -> bool:
    """Return whether `run_exit_handlers` works."""
    return has_all("atexit:")


def run_exit_handlers() -> None:
    """Join the threads and run the exit handlers, as the interpreter does before it exits."""
    find("threading:_shutdown", int)()
    find("atexit:_run_exitfuncs")()


def may_block_on_set(event: Any) -> bool:
    """Return whether the lock of a `threading.Event` is held. Unknown events count as held."""
    lock = getattr(getattr(event, "_cond", None), "_lock", None)
    return lock is None or bool(lock.locked())


def read_frames() -> dict[int, FrameType]:
    """Return the top frame of each thread.

    Before 3.11.12, Python may collect garbage while it holds the lock of its list of threads. A
    finalizer that starts a thread, or lets another start or exit, then deadlocks (gh-106883).
    """
    if sys.version_info[:3] >= (3, 11, 12) or not gc.isenabled():
        return sys._current_frames()
    steps: list[Callable[[], Any]] = [gc.disable, sys._current_frames, gc.enable]
    try:  # no bytecode runs between the steps, so no other thread sees the pause or forks in it
        frames: dict[int, FrameType] = [*map(operator.call, steps)][1]
    except BaseException:
        gc.enable()
        raise
    return frames


def has_import_started(module: str) -> bool:
    """Return whether the import of a module has started, which first imports its packages."""
    return module in find("importlib:_bootstrap._module_locks", ())


def list_imports(other_than: int) -> list[str]:
    """Return the modules that threads other than the one with this identifier are importing."""
    locks = find("importlib:_bootstrap._module_locks", {}).copy()
    owners = {name: getattr(lock(), "owner", None) for name, lock in locks.items()}
    return [name for name, owner in owners.items() if owner not in (None, other_than)]


def forget_import(name: str) -> None:
    """In a forked child, let an import start again whose thread was left in the parent."""
    find("importlib:_bootstrap._module_locks", {}).pop(name, None)
    if find_imported(name) is None:
        sys.modules.pop(name, None)


HeldLocks = tuple[bool, list["Any"]]


def note_held_locks() -> HeldLocks:
    """Return whether any thread has the global import lock, and this thread's related locks."""
    locks = [one() for one in [*find("importlib:_bootstrap._module_locks", {}).values()]]
    own = [one for one in locks if getattr(one, "owner", None) == _thread.get_ident()]
    return _imp.lock_held(), [*own, *filter(None, [find_held_logging_lock()])]


def release_leaked_locks(before: HeldLocks, has_failed: bool) -> None:
    """Release the locks of imports and of `logging` that this thread has taken since `before`.

    Both acquire them outside a `try`, so an exception from a signal handler can leave them held.
    Imports and forks in all other threads would then hang. A block may even succeed after that,
    because Python ignores an exception in a fork handler or in the callback of a weak reference.
    """
    is_held, locks = note_held_locks()
    releases = [one.release for one in locks if one not in before[1]]
    if is_held and (has_failed or not before[0]):
        releases.append(_imp.release_lock)
    for release in releases:
        with contextlib.suppress(RuntimeError):  # this thread no longer holds it
            while True:
                release()


@contextlib.contextmanager
def repairing_locks() -> Iterator[None]:
    """Call `release_leaked_locks` after a block that may import or fork in the main thread."""
    before, has_failed = note_held_locks(), True
    try:
        yield
        has_failed = False
    finally:
        release_leaked_locks(before, has_failed)


def call_before_threads_are_joined(callback: Callable[[], object]) -> None:
    """Register an exit handler that runs while the program's threads are still usable."""
    try:
        find("threading:_register_atexit", atexit.register)(callback)
    except RuntimeError:  # the caller has outlived the main thread
        atexit.register(callback)


def call_before_thread_pools_stop(callback: Callable[[], object]) -> None:
    """Register an exit handler that runs before that of `ThreadPoolExecutor`."""
    with contextlib.suppress(RuntimeError):  # the caller has outlived the main thread
        import concurrent.futures.thread  # noqa: F401 - the handlers run in reverse order
    call_before_threads_are_joined(callback)


def call_before_immediate_exit(callback: Callable[[], object]) -> None:
    """Replace `os._exit` with a function that calls `callback` first.

    A true result turns the status 0 into 1. Use this only to protect unsaved data.
    """
    original = os._exit

    def _exit(status: int) -> NoReturn:
        status = operator.index(status)  # an invalid call must raise and change nothing
        try:
            if callback() and status % 256 == 0:
                status = 1
        finally:
            original(status)

    _exit.__module__, _exit.__qualname__ = "os", "_exit"  # so that it is pickled by that name
    _exit.__doc__ = original.__doc__
    os._exit = _exit


def call_before_forked_exit(callback: Callable[[], object]) -> None:
    """Apply `call_before_immediate_exit` in this process if it is a fork, or else in its forks.

    Forked workers, such as those of RQ and Celery, leave through it. Only their parent learns the
    exit status, so the other processes of a cluster could not distinguish that from a kill.
    """
    pending = [callback]

    def patch() -> None:
        if pending:  # a later fork inherits the replacement
            call_before_immediate_exit(pending.pop())

    os.register_at_fork(after_in_child=patch)
    with contextlib.suppress(OSError):
        if proc.Stat("self").is_forked:
            patch()


def list_log_handlers() -> list[Any]:
    """Return the handlers that `logging` flushes at exit, unless they are freed before."""
    return [reference() for reference in [*find("logging:_handlerList", ())]]


def find_held_logging_lock() -> Any:
    """Return the lock of the `logging` module if this thread holds it, or else None."""
    lock = find("logging:_lock")
    return lock if getattr(lock, "_is_owned", bool)() else None


# ---- files and memory ----------------------------------------------------------------------------


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_HEAP_BYTES_MAX = 1 << 28  # of freed memory at the top of the heap
_HEAP_BLOCK_BYTES_MAX = 1 << 25  # the highest value to which glibc raises its own threshold


def retain_heap(retain: bool) -> None:
    """Have glibc retain freed memory, or release it. The user's own settings take precedence."""
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    if "malloc" in tunables or {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"} & {*os.environ}:
        return
    with contextlib.suppress(ImportError, OSError, AttributeError):  # another C library
        import ctypes

        library = ctypes.CDLL(None)
        trim, configure = library.malloc_trim, library.mallopt
        configure(_M_MMAP_THRESHOLD, _HEAP_BLOCK_BYTES_MAX)
        configure(_M_TRIM_THRESHOLD, _HEAP_BYTES_MAX if retain else 2 * _HEAP_BLOCK_BYTES_MAX)
        if not retain:
            trim(ctypes.c_size_t(0))


# ---- multiprocessing -----------------------------------------------------------------------------


def is_importing_main(process: Any) -> bool:
    """Return whether a spawned child is importing the script. It has no parent until then."""
    return bool(getattr(process, "_inheriting", False))


def is_ctypes_view(value: Any) -> bool:
    """Return whether a ctypes object is in memory that it has not allocated itself."""
    return not value._b_needsfree_


def split_ctypes_array(kind: Any) -> tuple[Any, list[int]]:
    """Return the element type and the lengths of an array type, which has no importable name."""
    lengths: list[int] = []
    while hasattr(kind, "_length_") and "_Array_" in kind.__name__:
        kind, lengths = kind._type_, [kind._length_, *lengths]
    return kind, lengths


# The names of private classes whose instances are constants within a class or a global.
CONSTANT_CLASSES = (
    "_abc._abc_data",
    "collections._tuplegetter",
    "_collections._tuplegetter",
    "pathlib._local.PosixPath",
)


def close_shared_descriptors(keys: Iterable[int]) -> None:
    """Close the descriptors with these keys of the resource sharer, unless they were fetched."""
    entries = find("multiprocessing.resource_sharer:_resource_sharer._cache", {})
    for key in keys:
        if entry := entries.pop(key, None):
            entry[1]()


def list_shared_descriptors(objects: list[Any], last_key: int) -> list[int]:
    """Return the later keys of the resource sharer among the objects of a pickle.

    Without the field `_id`, there are none, and unsent pickles leak descriptors.
    """
    kind = sys.modules["multiprocessing.resource_sharer"].DupFd
    keys = (getattr(one, "_id", (None, 0))[1] for one in objects if type(one) is kind)
    return [key for key in keys if key > last_key]


def is_unnamed_lock(value: Any) -> bool:
    """Return whether a lock or semaphore can reach another process only through a fork."""
    return getattr(getattr(value, "_semlock", None), "name", "") is None


def authkey_of(proxy: Any) -> bytes:
    """Return the key with which a manager's proxy connects, or else that of this process."""
    own = sys.modules["multiprocessing"].current_process().authkey
    return bytes(getattr(proxy, "_authkey", own))


def override_child_pickling(reduction: Any, reducer: Callable[[Any, Any], Any]) -> None:
    """Give `reducer` the first chance at each object that `multiprocessing` pickles."""
    reduction.ForkingPickler.reducer_override = reducer


def wrap_process_pickling(wrapper: Callable[..., None]) -> None:
    """Have `multiprocessing` pickle a starting process with `wrapper(dump, process, file)`."""
    from functools import partial
    from multiprocessing import reduction

    reduction.dump = partial(wrapper, reduction.dump)


def create_forking_pickler(
    file: Any, protocol: int | None, reducer: Callable[[Any], Any], buffer_callback: Any = None
) -> Any:
    """Return a pickler of `multiprocessing` that tries `reducer` before its own override.

    `buffer_callback` applies only from protocol 5, and only to the standard class of pickler.
    """
    import pickle
    from multiprocessing import reduction

    kind: Any = reduction.ForkingPickler
    actual = protocol or pickle.DEFAULT_PROTOCOL
    if actual >= 5 and getattr(kind.__init__, "__globals__", None) is vars(reduction):
        pickler = kind(file, actual, True, buffer_callback)
    else:
        pickler = kind(file, protocol)
    # A bound method would form a cycle, which keeps the pickled objects alive.
    own, proxy = getattr(type(pickler), "reducer_override", None), weakref.ref(pickler)

    def reduce(value: Any) -> Any:
        reduced = reducer(value)
        return own(proxy(), value) if own and reduced is NotImplemented else reduced

    pickler.reducer_override = reduce
    return pickler


def track_no_shared_memory(tracker: Any) -> None:
    """Stop a node's resource tracker from deleting each `SharedMemory` that a task opens."""

    def filtered(notify: Callable[[str, str], None]) -> Callable[[str, str], None]:
        return lambda name, rtype: None if rtype == "shared_memory" else notify(name, rtype)

    tracker.register, tracker.unregister = filtered(tracker.register), filtered(tracker.unregister)


# ---- other packages ------------------------------------------------------------------------------


def is_being_imported(spec: Any) -> bool:
    """Return whether the module with this `__spec__` is still running its top level."""
    return bool(getattr(spec, "_initializing", False))


def call_after_import(module: str, callback: Callable[[], None]) -> bool:
    """Call a function when this thread's import of a module ends. Return False if there is none.

    Python then frees the module's lock. A wrapper of the loader would add a frame to tracebacks,
    and misplace the module's warnings.
    """
    reference = find("importlib:_bootstrap._module_locks", {}).get(module)
    lock = reference and reference()
    if is_importing := getattr(lock, "owner", None) == _thread.get_ident():
        weakref.finalize(lock, callback).atexit = False
    return is_importing


def find_imported(name: str) -> Any:
    """Return a module, or None unless its import has finished.

    `sys.modules` also has the modules that other threads are importing, which may still be empty.
    """
    module = sys.modules.get(name)
    return None if is_being_imported(getattr(module, "__spec__", None)) else module


def is_import_frame(frame: FrameType) -> bool:
    """Return whether the frame belongs to the import system."""
    return frame.f_code.co_filename == "<frozen importlib._bootstrap>"


def patch_after_load(loader: Any, patch: Callable[[Any], None]) -> None:
    """Have one module's loader call `patch` with the module once it has run."""
    load = loader.exec_module

    def load_and_patch(module: Any) -> None:
        load(module)
        patch(module)

    loader.exec_module = load_and_patch


def actions_of(parser: Any) -> list[Any]:
    """Return the arguments and subcommands of an `argparse` parser."""
    return list(getattr(parser, "_actions", ()))


def find_gevent_hub() -> Any:
    """Return the gevent hub of this thread, or None. It creates none."""
    get_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    return None if get_hub is None else get_hub()


def fill_value_of(array: Any) -> Any:
    """Return the fill value of a masked array, or None if it has the default of its dtype."""
    return array._fill_value if hasattr(array, "_fill_value") else array.fill_value


def create_index(kind: Any, labels: Any, name: Any) -> Any:
    """Return a pandas index of the array of another index. Pickles name this function."""
    if hasattr(kind, "_simple_new"):
        return kind._simple_new(labels, name)
    return kind(labels, dtype=labels.dtype, name=name)


def logger_of_socketio(manager: Any) -> Any:
    """Return the logger of a client manager of python-socketio."""
    if has_all("socketio:"):
        return manager._get_logger()
    return sys.modules["logging"].getLogger("socketio")


def find_joblib_memmapping() -> Any:
    """Return the module with which joblib passes arrays through files, or None."""
    return sys.modules["joblib._memmapping_reducer"] if has_all("joblib.") else None


def remove_joblib_files(manager: Any) -> None:
    """Remove the files of a `TemporaryResourcesManager`, even if they are still mapped."""
    manager._clean_temporary_resources(force=True)


def watch_logging() -> Callable[[], bool]:
    """Return a cheap function that says whether a level or a handler may have changed since now."""
    modules, logging = sys.modules, find_imported("logging")
    count, token = len(modules), object()
    if logging is None:
        return lambda: "logging" in modules
    levels = find("logging:root._cache", None)  # every change of a level clears it
    handlers, core = find("logging:_handlerList", ()), find("loguru:logger._core", None)
    if levels is None:
        return lambda: True
    token, root = levels.setdefault("dsm_native", token), logging.root
    handler_count, root_count, sinks = len(handlers), len(root.handlers), core and core.handlers
    return lambda: (
        levels.get("dsm_native") is not token
        or len(modules) != count
        or len(handlers) != handler_count
        or len(root.handlers) != root_count
        or (core is not None and core.handlers is not sinks)
    )


def read_loguru_settings() -> tuple[dict[int, str], float, dict[str, Any], list[Any], Any] | None:
    """Return loguru's sink names by number, lowest level, levels, enabled modules and patcher."""
    if not _supports_loguru():
        return None
    core = sys.modules["loguru"].logger._core
    names = {number: getattr(sink, "_name", "") for number, sink in core.handlers.items()}
    return names, core.min_level, core.levels, core.activation_list, core.patcher


def _supports_loguru() -> bool:
    module = sys.modules.get("loguru")
    if module is not None and module not in _supported and has_all("loguru:"):
        _supported.add(module)  # each record asks
    return module in _supported


_supported: set[Any] = set()


def renumber_loguru_sink(old: int, new: int, removed: list[int]) -> Any:
    """Return the earlier sinks. Stopping the removed ones would compress their files."""
    core = sys.modules["loguru"].logger._core
    sinks = core.handlers
    kept = {number: sink for number, sink in sinks.items() if number not in (old, *removed)}
    core.handlers = kept | {new: sinks[old]}
    return sinks


def replace_loguru_sink(number: int, sink: Any) -> Any:
    """Let a handler write to another sink, unless it has a queue. Return the earlier sink."""
    handler = sys.modules["loguru"].logger._core.handlers.get(number)
    if (earlier := getattr(handler, "_sink", None)) and not getattr(handler, "_enqueue", True):
        handler._sink = sink
    return earlier


def write_to_loguru_sink(number: int, message: str) -> None:
    """Pass a formatted message to the sink with this number, unless that was removed."""
    if handler := sys.modules["loguru"].logger._core.handlers.get(number):
        with handler._protected_lock():
            if not getattr(handler, "_stopped", False):
                handler._sink.write(message)


def describe_loguru_file(number: int) -> tuple[str, float] | None:
    """Return the encoding and size limit of a sink that is a file, unless it has a custom rule."""
    sink = getattr(sys.modules["loguru"].logger._core.handlers.get(number), "_sink", None)
    rotation, limit = getattr(sink, "_rotation_function", _MISSING), None
    if rotation is None or type(rotation).__name__ == "RotationTime":
        limit = float("inf")
    limit = getattr(rotation, "keywords", {}).get("size_limit", limit)
    return None if limit is None else (getattr(sink, "encoding", None) or "ascii", limit)


def copy_loguru_logger(omitted: list[str]) -> tuple[Any, Any]:
    """Return a logger without the global patcher and the sinks of these names, and that patcher."""
    own = sys.modules["loguru"].logger
    core = object.__new__(type(own._core))
    sinks = {key: one for key, one in own._core.handlers.items() if one._name not in omitted}
    vars(core).update(vars(own._core), handlers=sinks, patcher=None, enabled={}, activation_list=[])
    return type(own)(core, *own._options), own._core.patcher


def create_loguru_exception(exc_info: tuple[Any, ...]) -> Any:
    """Return the field "exception" of a record of loguru."""
    return find("loguru:_recattrs.RecordException")(*exc_info)


def options_of_logger(logger: Any) -> Any:
    """Return the bound context of a logger that uses loguru's global sinks, or else None."""
    is_global = has_all("loguru:") and logger._core is sys.modules["loguru"].logger._core
    return logger._options if is_global else None


def logger_with(options: Any) -> Any:
    """Return this process's loguru logger with the bound context of another."""
    from loguru import logger

    own: Any = logger
    return own if own._options == options else type(own)(own._core, *options)


def locate_storage(storage: Any) -> int | tuple[Any, ...]:
    """Return the descriptor of a shared PyTorch storage, or the arguments that open it by name."""
    try:
        return int(storage._get_shared_fd())
    except RuntimeError:  # the "file_system" sharing strategy
        return tuple(storage._share_filename_cpu_())


def open_storage(location: int | tuple[Any, ...], size: int) -> Any:
    """Map a shared PyTorch storage, given a result of `locate_storage` that is valid here."""
    storages = sys.modules["torch"].UntypedStorage
    if isinstance(location, int):
        return storages._new_shared_fd_cpu(location, size)
    return storages._new_shared_filename_cpu(*location)


def wrap_loader_error(worker: int) -> Any:
    """Return the current exception in the form that PyTorch's loader raises again."""
    wrap = sys.modules["torch._utils"].ExceptionWrapper
    return wrap(where=f"in DataLoader worker process {worker}")


def find_ray_store(action: str) -> Any:
    """Return a function of Ray's key-value store, or None unless Ray has all four."""
    functions = {
        "put": find("ray.experimental.internal_kv:_internal_kv_put"),
        "get": find("ray.experimental.internal_kv:_internal_kv_get"),
        "del": find("ray.experimental.internal_kv:_internal_kv_del"),
        "exists": find("ray.experimental.internal_kv:_internal_kv_exists"),
    }
    return functions[action] if all(functions.values()) else None
