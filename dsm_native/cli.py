"""The entry point of the `dsm` command, which turns errors into exit statuses.

The exit status is 0 on success, 1 if a problem was found, 2 for invalid usage, 130 after Ctrl-C and
141 if the output pipe was closed. A command with several names continues after an error and exits
with the highest status. `--json` prints one JSON value per line.
"""

from __future__ import annotations

import argparse
import io
import os
import sys
from collections.abc import Sequence

from dsm_native._tools.cli import INTERRUPTED, build_parser
from dsm_native._tools.cli.output import emit_error
from dsm_native.exceptions import DSMError, UsageError

PIPE_CLOSED = 141  # 128 + SIGPIPE


def _run(parsed: argparse.Namespace) -> int:
    """Run the command for one cluster, and report an error on standard error."""
    try:
        return int(parsed.run(parsed))
    except BrokenPipeError:
        raise
    except (DSMError, OSError) as error:
        text = error.args[0] if isinstance(error, KeyError) and error.args else error
        emit_error(parsed, text)
        return 2 if isinstance(error, UsageError) else 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the `dsm` command.

    Args:
        arguments: The words after `dsm`. Defaults to those of this process.

    Returns:
        The exit status.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    parsed = argparse.Namespace(command="")
    try:
        build_parser().parse_args(arguments, parsed)
        worst = 0
        for name in getattr(parsed, "names", [getattr(parsed, "name", None)]):
            parsed.name = name
            worst = max(worst, _run(parsed))
        return worst
    except BrokenPipeError:
        return PIPE_CLOSED
    except KeyboardInterrupt:
        emit_error(parsed, "interrupted")
        return INTERRUPTED
    finally:
        try:
            print(end="", flush=True)
        except OSError:  # Python would report the error again at exit
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
