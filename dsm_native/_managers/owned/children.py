"""The children for which a process has added tokens (holders.py) before it knew their pids.

Such a token counts until the parent resolves it. A child that never uses the manager therefore
need not attach to its cluster. Only one thread at a time may poll a child.
"""

from __future__ import annotations

import contextlib
import math
import os
import struct
import threading
import weakref
from collections import deque
from posix import urandom
from typing import Any

from dsm_native._managers.owned.holders import Holders, Key, Process
from dsm_native._native.cluster.fork_holds import PipeEnd
from dsm_native._native.waiting import process_self
from dsm_native.exceptions import DSMError

_PROCESS = struct.Struct("QQ")


class Child:
    """The tokens of one child."""

    def __init__(self) -> None:
        self.tokens: deque[tuple[Holders, Key, int]] = deque()
        self.process: Process | None = None

    def poll(self) -> bool:
        """Return whether the tokens can be resolved. Without a `process`, the child has exited."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the descriptors."""


class SpawnedChild(Child):
    """A child that replaces the tokens when it loads its arguments, unless it dies first."""

    def __init__(self, popen: Any) -> None:
        super().__init__()
        self._popen = weakref.ref(popen)  # `multiprocessing` retains it while the child runs

    def poll(self) -> bool:
        """Return whether the child has exited, or its start has failed."""
        return (popen := self._popen()) is None or popen.returncode is not None


class ForkedChild(Child):
    """A child that reports its identity through a pipe, as its first action.

    Attributes:
        salt: The child's token for an object is that of its parent, XOR this number.
        serial: The child has inherited the claims with lower serials. Infinite during the fork.
        is_known: Whether `process` is final. A token that is added later is not polled.
    """

    def __init__(self) -> None:
        super().__init__()
        self.thread, self.salt = threading.get_ident(), int.from_bytes(urandom(7))
        self.pipe: list[PipeEnd] = []
        self.serial, self.is_known = math.inf, False

    def open_pipe(self) -> None:
        """Prepare the report. Without a free descriptor, the tokens stay unresolved."""
        with contextlib.suppress(OSError):
            self.pipe = [*map(PipeEnd, os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK))]

    def report(self) -> None:
        """In the child, send its identity. A mere byte means that it is unknown."""
        message = b"?"
        with contextlib.suppress(DSMError):
            message = _PROCESS.pack(*process_self())
        if self.pipe:
            self.pipe[1].write(message)

    def poll(self) -> bool:
        """Return whether the child has reported, or has exited or failed to start before that."""
        if self.pipe and (message := self.pipe[0].read(_PROCESS.size)) is not None:
            if len(message) == _PROCESS.size:
                self.process = _PROCESS.unpack(message)
            self.is_known = self.process is not None or not message
            if not self.is_known:
                self.tokens.clear()
            self.close()
        return not self.pipe

    def close(self) -> None:
        """Close both ends of the pipe."""
        while self.pipe:
            self.pipe.pop().close()
