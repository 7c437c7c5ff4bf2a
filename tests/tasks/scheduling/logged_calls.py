"""Tasks that record their starts and ends in a file, so that tests need not trust the cluster.

Workers import this module, so it imports nothing slow.
"""

import contextlib
import os
import signal
import time
from pathlib import Path

import dsm_native as dsm


def note(log, event, label):
    with open(log, "a") as file:  # one atomic append
        file.write(f"{event} {label} {os.getpid()}\n")


def read_log(log):
    """Return (event, label, pid) for each line."""
    lines = Path(log).read_text().split("\n")[:-1] if os.path.exists(log) else []
    return [(event, label, int(pid)) for event, label, pid in map(str.split, lines)]


def pids_of(log, label, event="start"):
    return [entry[2] for entry in read_log(log) if entry[:2] == (event, str(label))]


def nap(log, label, seconds=0.0, data=None):
    note(log, "start", label)
    with contextlib.suppress(KeyboardInterrupt):
        time.sleep(seconds)
    note(log, "end", label)
    return label, data


def hold(log, label):
    """Run until the log has the event "release", and ignore interrupts."""
    note(log, "start", label)
    while True:
        with contextlib.suppress(KeyboardInterrupt):
            while not pids_of(log, label, "release"):
                time.sleep(0.01)
            note(log, "end", label)
            return label, None


def crash(log, label):
    note(log, "start", label)
    os.kill(os.getpid(), signal.SIGKILL)


def guard(log, label, function, arguments, settings):
    """Run one subtask, and return its result or its exception."""
    note(log, "start", label)
    future = dsm.current().submit(function, log, f"{label}.0", *arguments, **settings)
    outcome = future.exception() or future.result()
    note(log, "end", label)
    return label, outcome


def first_after(flag, value):
    """Return the value as soon as the file `flag` exists."""
    deadline = time.monotonic() + 20
    while not os.path.exists(flag):
        assert time.monotonic() < deadline
        time.sleep(0.005)
    return value
