"""Public names that have changed. The former ones work until 0.2; this module goes with them."""

from __future__ import annotations

import sys
import warnings
from typing import Any

FORMER = {  # by the present name
    "takeover": "adopt",
    "checksums_owed": "unsettled",
    "stripe_copies": "subs",
    "heal": "mend",
    "stripes_repaired": "stripes_mended",
    "array_copies_repaired": "array_copies_mended",
    "takeovers": "adoptions",
    "takeover_ms": "adoption_ms",
    "takeover_repairs": "adoption_repairs",
    "takeover_stripes_left": "adoption_stripes_left",
}


def present(name: Any) -> Any:
    """What is meant by a name that a user gave; a former one is warned of, at his line."""
    for now, former in FORMER.items():
        if isinstance(name, str) and name == former:
            level = 2
            while sys._getframe(level - 1).f_globals.get("__name__", "").startswith("dsm_native."):
                level += 1
            warnings.warn(f"{former!r} is now called {now!r}", DeprecationWarning, stacklevel=level)
            return now
    return name


def with_former(figures: dict[str, Any]) -> dict[str, Any]:
    """The figures, under their former names too."""
    return figures | {FORMER[name]: value for name, value in figures.items() if name in FORMER}
