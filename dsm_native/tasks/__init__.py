"""Run functions to completion on a cluster's nodes, even if processes are killed."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
