"""Shell completion of commands, options and cluster names. shtab generates it from the parser."""

from __future__ import annotations

import argparse

from dsm_native._native.upstream import actions_of
from dsm_native.exceptions import DSMError

SHELLS = ["bash", "zsh", "fish", "tcsh"]
NAMES = 'ls /dev/shm | sed -n "s/^dsm-$(id -u)-\\([^-]*\\)$/\\1/p" | tr + -'


def script(parser: argparse.ArgumentParser, shell: str) -> str:
    """Return the completion script for a shell."""
    try:
        import shtab
    except ImportError:
        raise DSMError("completion needs shtab: pip install 'dsm_native[completion]'") from None
    for commands in actions_of(parser):
        for command in commands.choices.values() if isinstance(commands.choices, dict) else ():
            for action in actions_of(command):
                if action.dest in ("name", "names"):
                    action.complete = shtab.cmd(NAMES)
    return shtab.complete(parser, shell)
