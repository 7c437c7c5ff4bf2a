"""Runs a script with a small, private /dev/shm."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from functools import cache

import pytest
from processes import environment

MIB = 1 << 20


@cache
def namespaces_refusal() -> str:
    """Why this system gives no mount namespace; empty if it does."""
    if not shutil.which("unshare"):
        return "there is no `unshare` program"
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    command = ["unshare", "--mount", *user, "mount", "-t", "tmpfs", "none", "/dev/shm"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    return result.stderr.strip()


def run_in_small_shm(
    source: str, size: int = 64 * MIB, prelude: str = "", timeout: float = 100
) -> str:
    """Runs the script with a small /dev/shm; its output. It must end well and leave nothing.

    `prelude` has shell commands, ending in `&&`, that set up this script's private environment.
    """
    refusal = namespaces_refusal()
    if refusal:
        pytest.xfail(f"the test needs a private mount namespace, which is refused: {refusal}")
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    mount = f"mount -t tmpfs -o size={size} none /dev/shm &&"
    script = f'{mount} {prelude} "$0" -c "$1" && ls -A /dev/shm'
    result = subprocess.run(
        ["unshare", "--mount", *user, "sh", "-c", script, sys.executable, source],
        env=environment(), capture_output=True, text=True, timeout=timeout, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert result.stderr == "", result.stderr
    return result.stdout


def run_in_small_memory(source: str, total: int = 64 * MIB, available: int = 16 << 30) -> str:
    """Runs the script on a machine that reports this memory, which bounds `mp.Manager`.

    Log records are dropped, unless the script adds a handler.
    """
    meminfo = f"MemTotal: {total >> 10} kB\\nMemAvailable: {available >> 10} kB\\n"
    prelude = (
        f"printf '{meminfo}' > /dev/shm/meminfo && mount --bind /dev/shm/meminfo /proc/meminfo && "
        "rm /dev/shm/meminfo &&"
    )
    silence = "import logging; logging.getLogger('dsm_native').addHandler(logging.NullHandler())"
    return run_in_small_shm(f"{silence}\n{source}", prelude=prelude)
