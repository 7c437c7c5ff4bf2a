"""The `Cluster` class, with one module per subject, and the functions that open a cluster."""

from dsm_native._base.aliases import forward
from dsm_native.attached import reattach, reattach_array, reattach_object, reattach_region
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
__getattr__ = forward(__name__)
