"""Threads that sleep in the core: real ones, whatever `threading` makes just now.

Under gevent, `threading` makes greenlets: functions that take turns in one thread, each until it
waits in Python. One that waits in the core would stop them all. What calls functions of users and
never waits there is a thread of `threading`: it finds the connections and locks it is used to.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

# Background threads hold this lock while they import. A child that was forked in the middle of an
# import would wait forever for the half-imported module.
importing = threading.RLock()
os.register_at_fork(
    before=importing.acquire, after_in_parent=importing.release, after_in_child=importing.release
)


def green() -> bool:
    """Whether `threading` makes greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def guarded(call: Callable[..., object], *arguments: object, what: str = "a callback") -> None:
    """Calls what is somebody else's: whatever it raises is told, and concerns nobody else."""
    try:
        call(*arguments)
    except BaseException as error:  # sys.exit() too
        with contextlib.suppress(BaseException):
            # Python's own hook takes this type alone, which no module has by name.
            kinds: Any = {kind.__name__: kind for kind in tuple.__subclasses__()}
            told = type(error), error, error.__traceback__, f"Exception ignored in {what}", call
            sys.unraisablehook(kinds["UnraisableHookArgs"](told))


class Thread(threading.Thread):
    """A daemon, which must not wait for what a greenlet is to do.

    ends: it ends by itself once its cluster is left.
    """

    def __init__(
        self,
        target: Callable[..., object],
        args: tuple[Any, ...] = (),
        *,
        name: str | None = None,
        ends: bool = False,
    ) -> None:
        super().__init__(target=target, args=args, name=name, daemon=True)
        self.ends_with_cluster = ends  # which the interpreter's end may wait for
        self._number = 0
        self._real: int | None = None  # the process in which it runs beside greenlets

    def start(self) -> None:
        """As ever."""
        if green():
            self._over, self._real = threading.Event(), os.getpid()
            begin = sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")
            begin(self._run_beside, ())
        else:
            super().start()

    def _run_beside(self) -> None:
        known: Any = threading.current_thread()  # a stand-in
        known.ends_with_cluster = self.ends_with_cluster
        try:
            self.run()
        except BaseException:
            threading.excepthook(threading.ExceptHookArgs([*sys.exc_info(), self]))
        finally:
            self._over.set()

    def run(self) -> None:
        """Called by the thread itself."""
        self._number = threading.get_native_id()
        super().run()

    def is_alive(self) -> bool:
        """False in a forked child, too."""
        if self._real is None:
            return super().is_alive()
        return self._real == os.getpid() and not self._over.is_set()

    def is_current(self) -> bool:
        """Return whether the caller is this thread."""
        return self._number == threading.get_native_id()

    def join(self, timeout: float | None = None) -> None:
        """Waits for its end, other greenlets go on; not if it is itself that asks."""
        if self.is_current() or not self.is_alive():
            return
        if self._real is None:
            super().join(timeout)
        else:
            self._over.wait(timeout)
