"""The clocks and sleeps of this package. Import it as `time`, in place of the standard module.

Tests replace the functions of `time`, with `unittest.mock` or freezegun. Our deadlines must still
agree with the core's clock and with other processes. freezegun also replaces every other reference
to such a function, so these come from a private instance of the built-in module.
"""

import time as _public
from importlib.machinery import BuiltinImporter

TYPE_CHECKING = False
if TYPE_CHECKING:
    import time as _private
else:
    _private = BuiltinImporter.create_module(_public.__spec__)
    BuiltinImporter.exec_module(_private)

monotonic = _private.monotonic
monotonic_ns = _private.monotonic_ns
perf_counter = _private.perf_counter
perf_counter_ns = _private.perf_counter_ns
thread_time = _private.thread_time
localtime = _private.localtime
strftime = _private.strftime
sleep_thread = _private.sleep  # also under gevent, where it stops all greenlets of the thread


def sleep(seconds: float) -> None:
    """Sleep. If gevent or eventlet has patched `time.sleep`, other greenlets run meanwhile."""
    current = _public.sleep
    is_green = str(getattr(current, "__module__", "")).startswith(("gevent.", "eventlet."))
    (current if is_green else sleep_thread)(seconds)


def read_boot_date_ns() -> int:
    """Return the date of the boot, by the clock that gives files their times."""
    return _private.time_ns() - _private.clock_gettime_ns(_private.CLOCK_BOOTTIME)


def convert_to_date(moment: float) -> float:
    """Return the date of a `monotonic` time, by the clock that gives files their times.

    A pause between the readings of the two clocks makes the result late, so the earliest of
    three results is used.
    """
    return moment + min(-monotonic() + _private.time() for _ in range(3))


def read_file_date_ns() -> int:
    """Return the earliest time that a write to a local file could now give it."""
    return _private.clock_gettime_ns(5)  # CLOCK_REALTIME_COARSE


def time() -> float:
    """Return the date as the program sees it. A test may set it, so no wait may depend on it."""
    return _public.time()
