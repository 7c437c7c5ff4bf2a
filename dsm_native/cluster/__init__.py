"""The `Cluster` class, with one module per subject, and the functions that open a cluster."""

import importlib

from dsm_native._base.aliases import forward
from dsm_native._typing import TYPE_CHECKING, Any
from dsm_native.attached import reattach, reattach_array, reattach_object, reattach_region

if TYPE_CHECKING:
    from dsm_native.cluster.cluster import Cluster, attach

# Pickles in checkpoints name the `reattach…` functions here, so they must stay.
__all__ = [
    "Cluster",
    "attach",
    "reattach",
    "reattach_array",
    "reattach_object",
    "reattach_region",
]
_find_former = forward(__name__)


def __getattr__(name: str) -> Any:
    # An import at the top level would deadlock with a thread that imports the module directly.
    if name in ("Cluster", "attach"):
        return getattr(importlib.import_module(f"{__name__}.cluster"), name)
    return _find_former(name)
