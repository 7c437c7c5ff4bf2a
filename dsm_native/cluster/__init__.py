"""The class `Cluster`, a file per subject, and how processes join one."""

from dsm_native._base.aliases import forward
from dsm_native.attached import reattach, reattach_array, reattach_object, reattach_region
from dsm_native.cluster.cluster import Cluster, attach

# The names `reattach…` keep their place: pickles in checkpoints have them.
__all__ = [
    "Cluster",
    "attach",
    "reattach",
    "reattach_array",
    "reattach_object",
    "reattach_region",
]
__getattr__ = forward(__name__)
