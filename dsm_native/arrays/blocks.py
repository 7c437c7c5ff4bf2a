"""The context managers that `Array.writing` and `Array.reading` return. They are compiled."""

from dsm_native._native.array import Reading, Writing

__all__ = ["Reading", "Writing"]
