"""What `multiprocessing.Manager()` and `multiprocessing.Pool()` offer, over a cluster."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
