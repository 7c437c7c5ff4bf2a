"""The length and seed of campaigns: brief by default, full under `make test-long` (DSM_LONG=1)."""

from __future__ import annotations

import os
import random
import time

LONG = bool(os.environ.get("DSM_LONG"))
SAMPLED = bool(os.environ.get("DSM_SAMPLED"))  # set by CI
# Chooses the sampled cases, and changes every day. All processes of a run inherit it.
ROTATION = int(os.environ.get("DSM_ROTATION") or time.time() // 86_400)
os.environ["DSM_ROTATION"] = str(ROTATION)


def length(brief, full, variable=None):
    """Return a campaign's rounds or seconds. The environment variable overrides both defaults."""
    if variable is not None and variable in os.environ:
        return type(brief)(os.environ[variable])
    return full if LONG else brief


def choose_seed(variable="DSM_KILL_SEED"):
    """Return the variable's seed. Without it, brief runs repeat one seed and long runs explore."""
    return length(1, random.randrange(1, 10_000), variable)
