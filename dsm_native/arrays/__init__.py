"""Shared numeric arrays that processes read and write in place."""

from dsm_native._base.aliases import forward

__getattr__ = forward(__name__)
