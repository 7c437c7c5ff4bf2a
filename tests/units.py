"""Runs a program as a service manager would, with a socket as its log."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading

import psutil
import pytest
from processes import environment, eventually

import dsm_native as dsm
from dsm_native._tools.cli.service import stop


def _try_to_halt(process):
    with contextlib.suppress(psutil.Error):
        process.suspend()  # again, because a process that wakes the keeper sends it SIGCONT
        status = process.status()
        if status == psutil.STATUS_DISK_SLEEP:  # `vfork` waits for its stopped child
            return any(one.status() == psutil.STATUS_STOPPED for one in process.children())
        return status in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)
    return True


class Unit:
    """The processes that descend from `start`. An environment variable marks them."""

    def __init__(self):
        self.mark, self.log = os.urandom(8).hex(), ""
        self._children, self._readers = [], []

    def start(self, *arguments, cwd=None, python=sys.executable, **variables):
        journal, stream = socket.socketpair()
        info = os.fstat(stream.fileno())
        variables |= {"UNIT": self.mark, "JOURNAL_STREAM": f"{info.st_dev}:{info.st_ino}"}
        with stream:
            child = subprocess.Popen(
                [python, *arguments],
                cwd=cwd, env=environment(**variables), stdout=stream, stderr=stream,
            )  # fmt: skip
        self._children.append(child)
        self._readers.append(threading.Thread(target=self._read, args=(journal,), daemon=True))
        self._readers[-1].start()
        return child

    def _read(self, journal):
        with journal, journal.makefile() as lines:
            for line in lines:
                self.log += line

    def expect(self, text):
        eventually(lambda: text in self.log, f"the log has {text!r}")

    def find(self, word=""):
        """Return the live processes whose command line contains the word."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("UNIT") == self.mark and word in str(process.cmdline()):
                    found.append(process)
        return found

    def send(self, *numbers):
        """Signal all processes. Return whether there were any."""
        # Children continue first, because a stopped one can get SIGHUP when its parent exits.
        processes = self.find()[::-1]
        for number in numbers:
            for process in processes:
                with contextlib.suppress(psutil.Error):
                    process.send_signal(number)
            if number == signal.SIGSTOP and signal.SIGCONT in numbers:
                # SIGTERM ends a parent at once if that has not stopped yet.
                eventually(lambda: all(map(_try_to_halt, processes)), "all have stopped")
        return bool(processes)

    def terminate(self):
        """Send SIGTERM once. All get it together, even if the test pauses in between."""
        self.send(signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT)

    def await_end(self):
        eventually(lambda: not self.find(), "the unit has no process")
        for reader in self._readers:
            reader.join()

    def kill(self):
        eventually(lambda: not self.send(signal.SIGSTOP, signal.SIGKILL), "all are killed")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        print(self.log)
        for process in self.find():
            with contextlib.suppress(psutil.Error):  # it may exit meanwhile
                print(process.status(), process.cmdline())
        self.kill()
        for child in self._children:
            child.wait()


@pytest.fixture(name="unit")
def unit_fixture(name):
    with Unit() as unit:
        yield unit
    with contextlib.suppress(dsm.ClusterNotFoundError):
        stop(name, checkpoint=False)
