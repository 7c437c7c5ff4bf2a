"""Named locks, barriers, queues and other synchronization primitives."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
