"""Regions of objects, with their transactions, key locks and waits."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
