"""Reduces a pandas index of strings so that unpickling does not validate its labels again.

That is a large part of the time for a small frame or series. The result is the same.
"""

from __future__ import annotations

import sys

from dsm_native._native import upstream

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def index_reducers() -> dict[type, Any]:
    """Return the entry for a pickler's dispatch table, if pandas is imported."""
    index = getattr(sys.modules.get("pandas"), "Index", None)
    return {index: _reduce_index} if isinstance(index, type) else {}


def _reduce_index(index: Any) -> Any:
    reduction = index.__reduce__()
    if type(index.dtype).__name__ == "StringDtype":
        match reduction:
            case _, (kind, {"data": labels, "name": name} as fields), None if len(fields) == 2:
                return upstream.create_index, (kind, labels, name)
    return reduction
