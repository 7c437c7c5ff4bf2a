"""Switches a resident, a standby or a guard to the user that its cluster has passed to.

Nodes do that in their service thread, by the same rule (csrc/mem/user.h). The guard imports this
file without the package. `descriptor` is that of the control segment.
"""

import os

if __package__:
    from dsm_native._native.lifetime import header
else:
    header = __import__("header")

_PR_SET_DUMPABLE = 4


def _may_run_interpreter(user: int, group: int) -> bool:
    path = os.readlink("/proc/self/exe")
    while path != "/":
        if os.path.exists(path):
            info = os.stat(path)
            bit = 0o100 if info.st_uid == user else 0o010 if info.st_gid == group else 0o001
            if not info.st_mode & bit:
                return False
        path = os.path.dirname(path)
    return True


def switch_user(descriptor: int) -> None:
    """Drop root in all threads, if the cluster's files have passed to another user."""
    user, group = header.read_request(descriptor)
    if os.geteuid() or not user or os.fstat(descriptor).st_uid != user:
        return
    if _may_run_interpreter(user, group):
        import contextlib

        with contextlib.suppress(PermissionError):  # a user namespace may forbid it
            os.setgroups([])
        os.setresgid(group, group, group)
        os.setresuid(user, user, user)
        with contextlib.suppress(ImportError):
            import ctypes

            ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)  # peers open its descriptors
