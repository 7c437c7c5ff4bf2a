"""Applies the stop of a unit and a change of user (user.py) in an attached process."""

from __future__ import annotations

import os

from dsm_native._base.lifetime.unit import NO_BACKGROUND_STARTS, NO_STARTS, find_unit, is_locked
from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native._native.lifetime.header import read_request
from dsm_native._tasks.nodes.user import switch_user


def may_start(handle: Handle, is_awaited: bool = False) -> bool:
    """Return whether this process may start a node or a resident now.

    Args:
        is_awaited: Whether a client waits for the new process, and would otherwise delay a stop.
    """
    first = NO_STARTS if is_awaited else NO_BACKGROUND_STARTS
    try:
        return not is_locked(handle.descriptor, first + find_unit())
    except OSError:  # the program has closed all descriptors
        return True


def drop_root(handle: Handle) -> None:
    """In a resident, switch to the user that has requested the cluster, if there is one."""
    if os.geteuid() == 0 and read_request(handle.descriptor)[0]:
        if os.fstat(handle.descriptor).st_uid == 0:
            Handle.attach(handle.name, VISITOR).close()  # this completes the request
        switch_user(handle.descriptor)
