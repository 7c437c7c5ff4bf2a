"""Equivalents of `multiprocessing.Manager()` and `multiprocessing.Pool()` on a cluster."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
