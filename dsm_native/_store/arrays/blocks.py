"""The context managers that `Array.writing` and `Array.reading` return. They are compiled."""

from dsm_native._native.arrays.array import Reading, Writing

__all__ = ["Reading", "Writing"]
