"""Warnings about a likely mistake, which a user must see even if logging is not configured.

The logger "dsm_native" has no handler of its own, so `logging.lastResort` writes these to standard
error. Routine events use `health.log.get_logger` instead, which stays silent without a handler.
"""

from __future__ import annotations

import sys
from contextlib import nullcontext

from dsm_native._base.threads import importing

_reported: dict[object, object] = {}


def warn(message: str, *arguments: object, once: object = None) -> None:
    """Log a warning on the logger "dsm_native". Any thread may call this.

    Args:
        message: The text, with %-style placeholders.
        *arguments: The values for the placeholders.
        once: A hashable key. If given, this process logs only the first warning with that key.
    """
    token = object()
    if once is not None and _reported.setdefault(once, token) is not token:
        return
    with importing:
        import logging  # slow to import

    with getattr(sys.modules.get("dsm_native._base.progress"), "hiding_bars", nullcontext)():
        logging.getLogger("dsm_native").warning(message, *arguments, stacklevel=2)


def log_error(message: str, *arguments: object) -> None:
    """Log an error that cannot be raised, because the process is exiting."""
    with importing:
        import logging

    logging.getLogger("dsm_native").error(message, *arguments, stacklevel=2)


def inform(message: str, *arguments: object) -> None:
    """Log at the level INFO. No handler can exist before the program has imported `logging`."""
    if hasattr(logging := sys.modules.get("logging"), "getLogger") and logging is not None:
        logging.getLogger("dsm_native").info(message, *arguments, stacklevel=2)
