"""The equivalent of `multiprocessing.Manager()` on a cluster."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
