"""Makes the kernel refuse system calls in this process and its descendants, as a sandbox does."""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
from typing import NamedTuple

NUMBERS = {  # on x86-64 and on aarch64
    "clone": (56, 220), "epoll_create1": (291, 20), "eventfd": (290, 19), "execve": (59, 221),
    "fallocate": (285, 47), "fcntl": (72, 25), "flock": (73, 32), "ftruncate": (77, 46),
    "linkat": (265, 37), "lseek": (8, 62), "madvise": (28, 233), "memfd_create": (319, 279),
    "mmap": (9, 222), "openat": (257, 56), "prlimit": (302, 261), "pwrite": (18, 68),
    "renameat2": (316, 276), "pidfd_send_signal": (424, 424), "pidfd_open": (434, 434),
    "clone3": (435, 435), "close_range": (436, 436), "pidfd_getfd": (438, 438),
    "fchown": (93, 55), "fchownat": (260, 54), "sched_setaffinity": (203, 122),
    "sched_setattr": (314, 274), "sched_getattr": (315, 275), "sched_setscheduler": (144, 119),
    "setpriority": (141, 140), "setrlimit": (160, 164), "ioprio_set": (251, 30),
    "mincore": (27, 232), "pwritev2": (328, 287), "futex": (202, 98), "mremap": (25, 216),
}  # fmt: skip
LOAD, JUMP_IF_EQUAL, AND, RETURN = 0x20, 0x15, 0x54, 0x06
ALLOW, FAIL, KILL = 0x7FFF0000, 0x50000, 0x80000000
ALL_BITS = 0xFFFFFFFF


class Rule(NamedTuple):
    """The call fails if `arguments[index] & mask == value`. Without an error, it kills."""

    call: str
    error: int | None
    index: int = 0
    mask: int = 0
    value: int = 0


NO_TMPFILE = Rule("openat", errno.EOPNOTSUPP, 2, 0o20000000, 0o20000000)
NEW_CALLS = [Rule(call, errno.ENOSYS) for call, (number, _) in NUMBERS.items() if number >= 424]
LINUX_4_18 = (
    *NEW_CALLS,
    # From MADV_COLD to MADV_COLLAPSE
    *(Rule("madvise", errno.EINVAL, 2, ALL_BITS, advice) for advice in range(20, 26)),
    Rule("pwritev2", errno.EOPNOTSUPP, 5, 8, 8),  # RWF_NOWAIT, which pipes and sockets lack
)
GVISOR = (
    NO_TMPFILE,
    # MADV_REMOVE, MADV_WIPEONFORK, MADV_POPULATE_WRITE and MADV_COLLAPSE
    *(Rule("madvise", errno.EINVAL, 2, ALL_BITS, advice) for advice in (9, 18, 23, 25)),
    *(Rule("lseek", errno.EINVAL, 2, ALL_BITS, whence) for whence in (3, 4)),  # data and holes
    Rule("fallocate", errno.EOPNOTSUPP, 1, 2, 2),  # FALLOC_FL_PUNCH_HOLE
    Rule("prlimit", errno.EPERM, 1, ALL_BITS, 10),  # RLIMIT_LOCKS
    *NEW_CALLS,
)
QEMU_USER = (Rule("mremap", errno.ENOMEM, 1, ALL_BITS, 0),)  # it duplicates no mapping


def refuse(*rules: Rule) -> None:
    """Apply the rules to the calling thread, and to the threads and processes that it starts."""
    steps = []
    for call, error, index, mask, value in rules:
        number = NUMBERS[call][platform.machine() == "aarch64"]
        steps += [(LOAD, 0, 0, 0), (JUMP_IF_EQUAL, 0, 4, number), (LOAD, 0, 0, 16 + 8 * index)]
        steps += [(AND, 0, 0, mask), (JUMP_IF_EQUAL, 0, 1, value)]
        steps.append((RETURN, 0, 0, KILL if error is None else FAIL | error))
    steps.append((RETURN, 0, 0, ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    prctl = ctypes.CDLL(None).prctl
    prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS, then PR_SET_SECCOMP with the filter
    assert prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0
