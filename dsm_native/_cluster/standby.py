"""Starts a standby: a process that keeps a cluster alive without attaching to it."""

from __future__ import annotations

import contextlib
import fcntl
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.lifetime.unit import F_OFD_SETLKW, file_lock
from dsm_native._base.threads import importing
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import pidfd_open
from dsm_native._tasks.nodes.launch import environment, interpreter, start_process
from dsm_native._tasks.nodes.process_tags import write_tag
from dsm_native._tasks.shipping.global_generators import allowing_copies
from dsm_native._tasks.shipping.pickling import pickled

if TYPE_CHECKING:
    import subprocess

PROGRAM = os.path.join(os.path.dirname(__file__), "standby_main.py")


def start_standby(handle: Handle, name: str, settings: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start the program that saves a write-back cache if this process is killed."""
    with allowing_copies():
        data = pickled(settings)
    with importing:  # it is slow to import
        import tempfile

    with (
        open(f"{FOLDER}/{control_of(handle.name)}", "rb") as control,
        tempfile.TemporaryFile(dir=FOLDER) as file,
        contextlib.ExitStack() as optional,
    ):
        file_lock(control.fileno(), F_OFD_SETLKW, fcntl.F_RDLCK)
        file.write(data)
        file.flush()
        file.seek(0)
        pidfd = -1
        with contextlib.suppress(OSError):  # a sandbox may refuse the call
            pidfd = pidfd_open(os.getpid())
            optional.callback(os.close, pidfd)
        numbers = control.fileno(), os.getpid(), pidfd, file.fileno()
        standby = start_process(
            [interpreter(), "-P", PROGRAM, *map(str, numbers), handle.name, name],
            environment(handle.name, 1),
            [one for one in (control.fileno(), pidfd, file.fileno()) if one >= 0],
            has_session=True,
        )
    write_tag(standby.pid)
    return standby
