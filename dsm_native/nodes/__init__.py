"""Start node processes, set up their environment, and replace them when they exit."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
