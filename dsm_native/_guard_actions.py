"""The steps for which the guard (nodes/guard.py) needs the package. Each runs in a new process.

The arguments are the cluster's name, the action and the action's own arguments. The guard passes
standard error on to syslog.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._cluster.expiry import end_as_guard, end_if_expired
from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native._native.cluster.members import clear
from dsm_native._native.lifetime import rules
from dsm_native._store.checkpoints.schedule import save_as_visitor


def _save_within(name: str, seconds: str) -> None:
    """Save for a client that has paused its threads, which may hold a lock (sigterm.py)."""
    signal.alarm(int(seconds))
    save_as_visitor(name)


def _save_all(*names: str) -> None:
    """Save for a client that can run no Python code. A failure spares the other clusters."""
    with contextlib.ExitStack() as saving:
        for name in names:
            saving.callback(save_as_visitor, name)


def _remove(name: str, inode: str) -> None:
    """Remove an unused cluster, unless the name has passed to a later one."""
    with contextlib.suppress(FileNotFoundError):
        if os.stat(f"{FOLDER}/{control_of(name)}").st_ino == int(inode):
            clear(name)


_ACTIONS: dict[str, Callable[..., object]] = {
    "serve": lambda name: Handle.attach(name, VISITOR),  # this completes a change of user
    "save": save_as_visitor,
    "save-overdue": lambda name, saved_at: save_as_visitor(name, int(saved_at)),
    "save-all": _save_all,
    "save-within": _save_within,
    "end": lambda name, inode: end_as_guard(name, int(inode)),
    "expire": lambda name: end_if_expired(name, rules.EXPIRY),
    "remove": _remove,
    "remove-expired": lambda name: clear(name, expired=True),
}

if __name__ == "__main__":
    _ACTIONS[sys.argv[2]](sys.argv[1], *sys.argv[3:])
