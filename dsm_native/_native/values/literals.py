"""Parses stored Python literals in a program with threads."""

from __future__ import annotations

import contextlib
from typing import Any

ATTEMPTS = 10


def parse_literal(text: str) -> Any:
    """Return `ast.literal_eval(text)`.

    Some releases of CPython 3.11 and 3.12 share one depth counter between all parses. A parse then
    raises SystemError if another one ran during its garbage collection. A lock would not exclude
    the program's own parses, so the call is repeated.
    """
    import ast  # most programs never need it

    for _ in range(ATTEMPTS - 1):
        with contextlib.suppress(SystemError):
            return ast.literal_eval(text)
    return ast.literal_eval(text)
