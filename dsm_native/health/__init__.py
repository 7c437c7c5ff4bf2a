"""Failure reports, losses, statistics and fault injection."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
