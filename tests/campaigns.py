"""The length of long campaigns: brief by default, and full under `make test-long` (DSM_LONG=1)."""

from __future__ import annotations

import os

LONG = bool(os.environ.get("DSM_LONG"))


def length(brief, full, variable=None):
    """Return a campaign's rounds or seconds. The environment variable overrides both defaults."""
    if variable is not None and variable in os.environ:
        return type(brief)(os.environ[variable])
    return full if LONG else brief
