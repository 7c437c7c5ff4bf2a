"""A forked copy of the program, from which a pool's workers and their replacements are forked.

The template runs none of the program's code, so every worker starts from the same state. It only
answers two requests of its owner: start a child, and report a child's exit status. The owner
watches the children itself, through pidfds.

A child waits for one byte from the owner, and exits if its socket closes first. No child that the
owner does not know therefore runs, wherever the template is killed. The workers of a killed
template continue, and the next start forks a new template from the program as it is then. The
template exits with its owner. Any thread of the owner may call these methods.
"""

from __future__ import annotations

import contextlib
import contextvars
import gc
import itertools
import marshal
import multiprocessing
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from dsm_native._base.sockets import open_pair
from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._native.waiting import pidfd_open

UNKNOWN_STATUS = 255  # of a worker whose template was killed
END_TIMEOUT_S = 1.0
_MESSAGE_BYTES = 4096

Run = Callable[[list[str], int], None]  # a child's main function: its arguments and its socket


class Child:
    """A forked process, with the methods of `subprocess.Popen` that `Worker` uses."""

    _pidfd = -1

    def __init__(self, pid: int, reap: Callable[[int], int]) -> None:
        self.pid, self._reap = pid, reap
        self.returncode: int | None = None
        self._reaping = threading.RLock()
        self._pidfd = pidfd_open(pid)

    def __del__(self, _close: Callable[[int], None] = os.close) -> None:
        if self._pidfd >= 0:
            _close(self._pidfd)

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is running."""
        with self._reaping:
            if self.returncode is None and _find_readable([self._pidfd], 0):
                self.returncode = self._reap(self.pid)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status, or raise `subprocess.TimeoutExpired`."""
        if self.returncode is None:
            _find_readable([self._pidfd], timeout)
        if (status := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        return status

    def kill(self) -> None:
        """Send SIGKILL, unless the process has exited."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def end(self) -> None:
        """Wait briefly for a process that is about to exit, and kill it otherwise."""
        try:
            self.wait(END_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait()


class Template:
    """Forks the template process.

    Args:
        prepare: Runs once in the template, and returns the main function of its children.

    Attributes:
        is_original: Whether the template still has the program's state at its creation.
    """

    def __init__(self, prepare: Callable[[], Run]) -> None:
        self._prepare, self._owner = prepare, os.getpid()
        self._context = contextvars.copy_context()  # another thread may have to fork again
        self._lock, self._serials = threading.RLock(), itertools.count()
        self.is_original, self._is_closed = True, False
        self._fork()

    def _fork(self) -> None:
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            with contextlib.suppress(Exception):  # or each worker would write the buffer again
                stream.flush()  # type: ignore[union-attr]
        ours, theirs = open_pair(socket.SOCK_SEQPACKET)
        with theirs, contextlib.ExitStack() as on_failure:
            on_failure.enter_context(ours)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # it counts our own threads
                pid = os.fork()
            if pid == 0:
                self._run_template(ours, theirs)
            self._process, self._socket = Child(pid, _reap_own_child), ours
            on_failure.pop_all()
        ours.settimeout(START_TIMEOUT_S)

    def _run_template(self, ours: socket.socket, theirs: socket.socket) -> NoReturn:
        try:
            gc.freeze()  # the finalizers of the program's garbage must run only in the program
            ours.close()
            self._context.copy().run(_serve, theirs, self._owner, self._prepare)
        except (ConnectionError, ProcessLookupError, KeyboardInterrupt):
            pass  # the owner has exited, or handles the interrupt
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)

    def start(self, arguments: list[str]) -> tuple[Child, socket.socket]:
        """Fork a child, and return it with a socket to it. Raises OSError."""
        ours, theirs = open_pair()
        with self._lock, theirs, contextlib.ExitStack() as on_failure:
            on_failure.enter_context(ours)
            if self._process.poll() is not None and not self._is_closed:
                self._socket.close()
                self.is_original = False
                self._fork()
            child = Child(self._request(arguments, theirs.fileno()), self._reap)
            ours.send(b"\0", socket.MSG_NOSIGNAL)
            on_failure.pop_all()
        return child, ours

    def _reap(self, pid: int) -> int:
        try:
            return self._request(pid)
        except OSError:
            return UNKNOWN_STATUS

    def _request(self, request: list[str] | int, *descriptors: int) -> int:
        with self._lock:
            serial, answered, reply = next(self._serials), -1, 0
            try:
                message = marshal.dumps((serial, request))
                _send(self._socket, message, descriptors)
                while answered != serial:  # an interrupted caller leaves its reply behind
                    answered, reply = marshal.loads(self._socket.recv(_MESSAGE_BYTES))
            except (EOFError, ConnectionError, TimeoutError) as error:
                self._process.kill()
                self._process.wait()
                raise ChildProcessError("the pool's template process does not answer") from error
        if isinstance(reply, tuple):
            raise OSError(*reply)
        return reply

    def close(self) -> None:
        """End the template. Its children continue. Closing twice is harmless."""
        if os.getpid() == self._owner and not self._is_closed:
            self._is_closed = True
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)  # other forks of the owner have it too
            self._socket.close()
            self._process.end()


def _send(peer: socket.socket, message: bytes, descriptors: tuple[int, ...]) -> None:
    packed = b"".join(one.to_bytes(4, sys.byteorder) for one in descriptors)
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, packed)] if packed else []
    peer.sendmsg([message], rights, socket.MSG_NOSIGNAL)


def _find_readable(descriptors: list[int], timeout: float | None) -> list[int]:
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [one for one, _ in poller.poll(None if timeout is None else timeout * 1000)]


def _reap_own_child(pid: int) -> int:
    try:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except ChildProcessError:  # the program has reaped it, or ignores SIGCHLD
        return UNKNOWN_STATUS


# ---- in the template -----------------------------------------------------------------------------


def _serve(owner: socket.socket, owner_pid: int, prepare: Callable[[], Run]) -> None:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.setpgid(0, 0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    if (nowhere := os.open(os.devnull, os.O_RDONLY)) != 0:
        if owner.fileno() != 0:
            os.dup2(nowhere, 0)
        os.close(nowhere)
    owner.setblocking(True)
    owner_exit, run = pidfd_open(owner_pid), prepare()
    multiprocessing.current_process().daemon = False  # a daemon may have no children
    children: dict[int, Any] = {}

    def run_child(arguments: list[str], descriptor: int) -> None:
        os.setpgid(0, 0)  # Ctrl-C must reach only the owner
        owner.close()
        os.close(owner_exit)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.set_blocking(descriptor, True)
        if os.read(descriptor, 1):
            run(arguments, descriptor)

    while owner.fileno() in _find_readable([owner.fileno(), owner_exit], None):
        message, descriptors, _, _ = socket.recv_fds(owner, _MESSAGE_BYTES, 1)
        if not message:
            break
        serial, request = marshal.loads(message)
        if isinstance(request, int):
            reply: Any = _release(children.pop(request, None))
        else:
            reply = _start_child(children, run_child, request, descriptors)
        _send(owner, marshal.dumps((serial, reply)), ())


def _start_child(
    children: dict[int, Any], run: Run, arguments: list[str], descriptors: list[int]
) -> int | tuple[int | None, str]:
    """Return the pid of a new child, or the arguments of an OSError.

    `multiprocessing` forks it, so that inherited queues, locks and proxies work as they do there.
    """
    if not descriptors:
        return None, "the pool's template process has too many open files"
    child = multiprocessing.get_context("fork").Process(target=run, args=(arguments, *descriptors))
    try:
        child.start()
    except OSError as error:
        return error.errno, error.strerror or ""
    finally:
        os.close(descriptors[0])
    assert child.pid is not None
    children[child.pid] = child
    return child.pid


def _release(child: Any) -> int:
    if child is None:  # an earlier template has forked it
        return UNKNOWN_STATUS
    child.join()
    status: int = child.exitcode
    child.close()
    return status
