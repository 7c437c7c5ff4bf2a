"""Operating system threads for code that blocks in the core, also under gevent.

With gevent's monkey patching, `threading` creates greenlets, and one that blocks in the core would
stop all others. Such code uses the `Thread` of this module. Code that calls user functions and
never blocks in the core uses `threading`, so that those functions can use their usual connections
and locks.
"""

from __future__ import annotations

import _thread
import contextlib
import contextvars
import os
import sys
import threading
from collections.abc import Callable

from dsm_native._base.fork_imports import admitting_imports
from dsm_native._native import forks, upstream
from dsm_native._native import steady_time as time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_START_TIMEOUT_S = 10.0  # a thread that has no memory for its first frame never reports
_JOIN_SLICE_S = 0.02
_FOREVER = float("inf")
_IS_AFTER_LOGGING = "logging" in sys.modules  # whose fork handler then runs after ours

# Hold this lock for an import at first use. A child that was forked in the middle of an import
# would wait forever for the half-imported module. The block also survives Ctrl-C.
importing = forks.ImportLock(lambda: threading.RLock())


def _wait_for_imports() -> None:
    while not importing.acquire(blocking=False):
        with admitting_imports(_IS_AFTER_LOGGING), importing:
            pass  # the outer block ends by taking locks that another fork takes before this one


os.register_at_fork(
    before=_wait_for_imports, after_in_parent=importing.release, after_in_child=importing.reset
)


def green() -> bool:
    """Return whether gevent has patched `threading`."""
    if "gevent.monkey" not in sys.modules:
        return False
    monkey = upstream.find_imported("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def unpatched(module: str, name: str) -> Any:
    """Return a function of an imported standard module, as it was before gevent patched it."""
    if green():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(sys.modules[module], name)


def is_in_hub() -> bool:
    """Return whether gevent's hub is running the caller, as it does a signal handler.

    Such a caller cannot wait through gevent.
    """
    hub = upstream.find_gevent_hub()
    return hub is not None and sys.modules["greenlet"].getcurrent() is hub


def is_in_event_loop() -> bool:
    """Return whether an event loop of asyncio is running the caller."""
    find_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return find_loop is not None and find_loop() is not None


def sleep(seconds: float) -> None:
    """Sleep as `time.sleep` does, but also in gevent's hub."""
    (time.sleep_thread if is_in_hub() else time.sleep)(seconds)


def join_unless_in_hub(thread: threading.Thread, timeout: float | None = None) -> None:
    """Wait for a thread of `threading`. Under gevent it is a greenlet, which the hub suspends."""
    if not is_in_hub():
        thread.join(timeout)


def _prepare_for_server_forks() -> None:
    """Before a thread starts in the process from which uWSGI forks, make those forks safe."""
    server: Any = sys.modules.get("uwsgi")
    if hasattr(server, "masterpid") and threading.current_thread() is threading.main_thread():
        has_hooks = any(key.startswith("py-call-") for key in server.opt)
        if not has_hooks and server.worker_id() == 0:
            forks.adopt_server_forks()


def start_native(target: Callable[..., object], *arguments: object) -> None:
    """Start a thread that `threading` does not know, and wait until it runs. No greenlet runs.

    Before Python 3.11.6 and 3.12.1, a process crashes if such a thread first runs after the
    interpreter has finalized (gh-108987).

    Raises:
        RuntimeError: If no thread can be started.
    """
    if sys.is_finalizing():  # the thread would never run
        raise RuntimeError("cannot start a thread while the interpreter exits")
    _prepare_for_server_forks()
    starting: _thread.LockType = unpatched("_thread", "allocate_lock")()
    starting.acquire()

    def run() -> None:
        starting.release()
        target(*arguments)

    unpatched("_thread", "start_new_thread")(run, ())
    starting.acquire(timeout=_START_TIMEOUT_S)


def guarded(call: Callable[..., object], *arguments: object, what: str = "a callback") -> None:
    """Call a user function, and pass any exception to `sys.unraisablehook`."""
    try:
        call(*arguments)
    except BaseException as error:  # sys.exit() too
        with contextlib.suppress(BaseException):
            # The default hook accepts only this type, which no module exports.
            types: Any = {kind.__name__: kind for kind in tuple.__subclasses__()}
            details = type(error), error, error.__traceback__, f"Exception ignored in {what}", call
            sys.unraisablehook(types["UnraisableHookArgs"](details))


def start_in_new_context(start: Callable[[], None]) -> None:
    """Call a thread's `start` method, so that the thread has no context variable set.

    In a free-threaded Python, a background thread would otherwise retain those of its first caller.
    """
    _prepare_for_server_forks()
    contextvars.Context().run(start)


class Thread(threading.Thread):
    """A native daemon thread. It must never wait for a greenlet.

    Args:
        ends: Whether the thread exits on its own when its cluster is closed.
        writes: Whether it may write data that a checkpoint holds, or run the program's code.
    """

    def __init__(
        self,
        target: Callable[..., object],
        args: tuple[Any, ...] = (),
        *,
        name: str | None = None,
        ends: bool = False,
        writes: bool = True,
    ) -> None:
        super().__init__(target=target, args=args, name=name, daemon=True)
        self.ends_with_cluster = ends  # interpreter shutdown may wait for it
        self.writes = writes
        self._native_id = 0
        self._pid = 0  # of the process that has started it
        self._bypasses_gevent = False
        self._has_finished = False

    def start(self) -> None:
        """Start the thread, bypassing gevent if it is active."""
        self._pid, self._bypasses_gevent = os.getpid(), green()
        if self._bypasses_gevent:
            start_native(self._run_native)
        else:
            start_in_new_context(super().start)

    def _run_native(self) -> None:
        placeholder: Any = threading.current_thread()  # a dummy thread object
        placeholder.ends_with_cluster = self.ends_with_cluster
        try:
            self.run()
        except BaseException:
            threading.excepthook(threading.ExceptHookArgs([*sys.exc_info(), self]))
        finally:
            self._has_finished = True

    def run(self) -> None:
        """Record the thread's id and call the target."""
        self._native_id = threading.get_native_id()
        super().run()

    def is_alive(self) -> bool:
        """Return whether the thread is running. This is False in a forked child."""
        if self._pid != os.getpid():  # `threading` does not notice a fork by C code
            return False
        return not self._has_finished if self._bypasses_gevent else super().is_alive()

    def is_current(self) -> bool:
        """Return whether the caller is this thread."""
        return self._native_id == threading.get_native_id()

    def join(self, timeout: float | None = None) -> None:
        """Wait for the thread to exit, without blocking greenlets. Joining itself does nothing."""
        if self.is_current() or not self.is_alive():
            return
        if not self._bypasses_gevent:
            super().join(timeout)
            return
        # An event of gevent serves the greenlets of only one thread, and never its hub.
        deadline, pause = time.monotonic() + (_FOREVER if timeout is None else timeout), 0.0005
        while self.is_alive() and (left := deadline - time.monotonic()) > 0:
            sleep(min(pause, left))
            pause = min(2 * pause, _JOIN_SLICE_S)
