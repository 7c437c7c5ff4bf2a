"""Locks, barriers, queues and their like, which processes share by name."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
