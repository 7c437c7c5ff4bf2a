"""Functions that crash, hang or die in the workers of `dsm_native.mp`."""

import ctypes
import faulthandler
import os
import pickle
import resource
import signal
import time
from multiprocessing import reduction


def crash_at_seven(number):
    if number == 7:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if faulthandler.is_enabled():  # by pytest, whose terminal needs no dump
            faulthandler.enable(os.open(os.devnull, os.O_WRONLY))
        ctypes.string_at(0)


def crash_in_four_threads():
    """Crash without the GIL, as all threads of a parallel loop do."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    libc = ctypes.CDLL(None)
    for _ in range(3):
        libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.strlen, None)
    libc.strlen(None)


class Truncated:
    """Raises `EOFError` when it is unpickled, as a tensor from an exited worker does."""

    def __reduce__(self):
        return pickle.loads, (b"",)


def hang_at_seven(number):
    while number == 7:
        sum(range(1 << 60))  # compiled code that holds the GIL


def die_once(marker, function, *args):
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return function(*args)


def start_only_once(marker):
    if marker.exists():
        time.sleep(1000)
    marker.touch()


def start_as_planned(count, plan):
    """Take the next step of the plan, whose last step repeats."""
    with count.get_lock():
        step = plan[min(count.value, len(plan) - 1)]
        count.value += 1
    if step == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if step == "block":
        time.sleep(1000)
    if step == "connect":
        time.sleep(0.5)
    while step == "poll":
        time.sleep(0.01)
    while step == "compute" and time.process_time() < 0.5:
        pass


def start_first_or_when_open(folder):
    if not (folder / "open").exists():
        (folder / "first").mkdir()


def log_and_interrupt(log):
    with log.open("a") as file:
        file.write("started\n")
    signal.raise_signal(signal.SIGINT)


def has_folder(owner):
    return os.path.isdir(owner.name)


gates = []


def set_gate(event):
    gates.append(event)


def wait_at_gate(*args, **kwargs):
    gates[0].wait()


class Unprintable:
    def __repr__(self):
        raise AssertionError("the pool has called the program's __repr__")


def compute(seconds):
    """Use that much CPU time, and return the total of this process."""
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass
    return end


def leave_descriptors(count):
    limit = len(os.listdir("/proc/self/fd")) + count
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit, 0),) * 2)


def close_descriptor(duplicate):
    os.close(duplicate.detach())


class SharedDescriptor:
    """Passes a descriptor as a tensor does, and is unpickled as None."""

    def __reduce__(self):
        return close_descriptor, (reduction.DupFd(2),)


def share_descriptors(count):
    return [SharedDescriptor() for _ in range(count)]


class UnsendableDescriptor(SharedDescriptor):
    """Makes its process fail to send it, as one with a single free descriptor does."""

    def __init__(self, _):
        reduction.send_handle = lambda *_: None
