"""Tags the library's processes and their descendants, whatever their environment and files.

A tag is stored in the soft limit RLIMIT_LOCKS, which Linux has not enforced since 2.4.25. Every
descendant inherits it, and it can still be read from a zombie. It names a worker and its session.
Both are 0 in a background process that is no worker (csrc/os/os_linux_start.c).
"""

from __future__ import annotations

import contextlib
import resource

_RLIMIT_LOCKS = 10
_PID_BITS = 22
_MAGIC = 0x64736  # the upper 19 bits of a tag


def write_tag(pid: int, session: int = 0, worker: int = 0) -> None:
    """Tag a process, unless it has exited or the system refuses."""
    tag = (_MAGIC << _PID_BITS | session) << _PID_BITS | worker
    with contextlib.suppress(OSError, ValueError):
        resource.prlimit(pid, _RLIMIT_LOCKS, (tag, resource.prlimit(pid, _RLIMIT_LOCKS)[1]))


def read_tag(pid: int) -> tuple[int, int] | None:
    """Return the session and the worker, or None without a tag. Raises OSError."""
    rest, worker = divmod(resource.prlimit(pid, _RLIMIT_LOCKS)[0], 1 << _PID_BITS)
    magic, session = divmod(rest, 1 << _PID_BITS)
    return (session, worker) if magic == _MAGIC else None


def has_tags() -> bool:
    """Return whether the system allows tags. gVisor does not, nor does a hard limit."""
    try:
        limits = resource.getrlimit(_RLIMIT_LOCKS)
        resource.setrlimit(_RLIMIT_LOCKS, limits)
    except (OSError, ValueError):
        return False
    return limits[1] == resource.RLIM_INFINITY
