"""Recognizes callbacks whose body a plain call does not run."""

from __future__ import annotations


def is_async(function: object) -> bool:
    """Return whether a function, method, `partial` or callable object is an `async def`."""
    import inspect  # slow to import

    return any(
        inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
        for each in (function, type(function).__call__)
    )
