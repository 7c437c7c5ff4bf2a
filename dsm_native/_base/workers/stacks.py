"""Formats the stack of a worker from the output of `faulthandler`.

Nothing here takes a lock, so a signal handler may call it.
"""

from __future__ import annotations

import linecache
import re
from collections.abc import Container

ANSWER_SECONDS = 2.0  # for a worker to report its stack
CHARACTERS_MAX = 6000  # of the stack in an error, which must fit into a record


def format_stack(dump: str, outer_files: Container[str] = (), *, all_threads: bool) -> str:
    """Convert the output of `faulthandler` to the layout of a traceback.

    Args:
        dump: The output.
        outer_files: The files that call the program's function. Their frames and all outer ones
            are omitted.
        all_threads: Whether to show the other threads even if the current one has frames.
    """
    current: list[str] = []
    others: list[str] = []
    for thread in dump.strip().split("\n\n"):
        frames: list[str] = []
        for escaped, line, name in re.findall(r'^  File "(.*)", line (\S+) in (.*)', thread, re.M):
            if (path := _unescape(escaped)) in outer_files:
                break
            source = linecache.getline(path, int(line)).strip() if line.isdigit() else ""
            frames.insert(0, f'  File "{path}", line {line}, in {_unescape(name)}\n    {source}')
        if not thread.startswith("Thread"):
            current = frames
        elif frames:
            others += ["  Another thread:", *frames]
    return "\n".join(map(str.rstrip, current + others if all_threads else current or others))


def describe_final_stack(dump: str, outer_files: Container[str] = ()) -> str:
    """Return the lines to append to the error of a crash or a timeout, or "" without a stack."""
    stack = format_stack(dump, outer_files, all_threads=False)
    if len(stack) > CHARACTERS_MAX:
        stack = "  ...\n" + stack[-CHARACTERS_MAX:].partition("\n")[2]
    return stack and f"\nStack of the worker (most recent call last):\n{stack}"


def _unescape(text: str) -> str:
    escape = r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})"
    return re.sub(escape, lambda found: chr(int(found[0][2:], 16)), text)
