"""Scenario files, which list commands and their expected output.

Blank lines separate the blocks of a file. A block has comment lines (`#`), command lines, the line
`----`, and the expected lines. `rewritten` runs the commands and returns the file with their actual
output, which the caller compares with the original.
"""

from __future__ import annotations

import re
from collections.abc import Callable

MARK = "----"
Execute = Callable[[str], list[str]]


def _rewritten_block(lines: list[str], execute: Execute) -> list[str]:
    written: list[str] = []
    printed: list[str] = []
    for line in lines:
        if line == MARK:
            break
        written.append(line)
        if not line.startswith("#"):
            printed += execute(line)
    if len(written) == sum(line.startswith("#") for line in written):
        return written
    return [*written, MARK, *(printed or ["nothing"])]


def rewritten(text: str, execute: Execute) -> str:
    """Run a scenario and return its text with the actual output of each block.

    Args:
        text: The contents of a scenario file. Its byte-order mark and line ending are retained.
        execute: Runs one command line and returns the lines that it prints.

    Returns:
        The new text. It equals `text` if every command printed the expected lines.
    """
    bom = "\ufeff" * text.startswith("\ufeff")
    newline = found[0] if (found := re.search(r"\r\n?|\n", text)) else "\n"
    blocks: list[list[str]] = [[]]
    for line in text.removeprefix(bom).splitlines():
        if line.strip():
            blocks[-1].append(line.rstrip())
        elif blocks[-1]:
            blocks.append([])
    done = [_rewritten_block(block, execute) for block in blocks if block]
    return bom + (2 * newline).join(map(newline.join, done)) + newline
