"""What a command prints: lines for people, or with --json one JSON value per line."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable
from typing import Any

from dsm_native.health.figures import plain


def tell(arguments: argparse.Namespace, data: Any, lines: Iterable[str]) -> None:
    """Prints the one or the other, at once."""
    if arguments.json:
        print(json.dumps(plain(data)), flush=True)
    else:
        for line in lines:
            print(line, flush=True)
