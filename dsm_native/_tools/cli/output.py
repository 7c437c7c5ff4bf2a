"""Prints the results and errors of commands. Control characters in users' text are escaped."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable
from typing import Any

from dsm_native._base.printable import escape_controls, escape_line
from dsm_native._store.health.stats import plain


def emit(
    arguments: argparse.Namespace, data: Any, lines: Iterable[str], *, raw: bool = False
) -> None:
    """Print `data` as one line of JSON under --json, and otherwise `lines`.

    Each line stays one line, unless `raw` turns escaping off. The output is flushed.
    """
    if arguments.json:
        print(json.dumps(plain(data)), flush=True)
    else:
        for line in lines:
            print(line if raw else escape_line(line), flush=True)


def emit_error(arguments: argparse.Namespace, message: object) -> None:
    """Print a message on standard error, after the name of the command."""
    print(escape_controls(f"dsm {arguments.command}: {message}"), file=sys.stderr)
