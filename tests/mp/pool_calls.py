"""Functions and values that the tests of `dsm_native.mp` send to workers."""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path


def echo(value):
    return value


def block(path):
    """Write this process's id to a new file, and wait until the test deletes it."""
    path.with_suffix(".new").write_text(str(os.getpid()))
    path.with_suffix(".new").rename(path)
    while path.exists():
        time.sleep(0.005)


def block_if_path(item):
    return block(item) if isinstance(item, Path) else item


def log_and_die_once(log, number):
    with log.open("a") as file:
        file.write(f"{number} ")
    if number == 4 and log.read_text().split().count("4") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def pause_and_echo(value):
    time.sleep(0.0002)
    return value


def die_and_leave_child(path):
    if os.fork() == 0:
        block(path)
    os._exit(7)


def allocate(size):
    return len(bytearray(size))


def log_probability(point):
    return -0.5 * float(point @ point)


def misfit(point):
    return float(((point - 1) ** 2).sum())


def has_tqdm_lock():
    from tqdm import tqdm

    lock = tqdm.get_lock()
    return getattr(lock, "mp_lock", lock).acquire(False)


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


def signal_main_thread(stage):
    if Signaling.pending == (stage, os.getpid(), threading.get_ident()):
        Signaling.pending = None
        signal.raise_signal(signal.SIGUSR1)
    return Signaling()


class Signaling:
    """Raises a signal in the middle of being pickled or unpickled."""

    pending = None

    def __reduce__(self):
        signal_main_thread("dump")
        return signal_main_thread, ("load",)


def measure_memory_files():
    """Return the bytes that this process's open memory files occupy."""
    total = 0
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if "memfd:dsm-messages" in os.readlink(link):
                total += link.stat().st_blocks * 512
    return total
