"""The rule for key prefixes. Native listings apply it to encoded keys (csrc/object/scan.c)."""

from __future__ import annotations

from typing import Any

from dsm_native.exceptions import UsageError

Prefix = str | bytes | tuple[object, ...]


def check_prefix(prefix: object) -> Prefix:
    """Return a prefix as a plain `str`, `bytes` or tuple, or raise UsageError."""
    if isinstance(prefix, str):
        return str.__str__(prefix)
    if isinstance(prefix, bytes):
        return b"".join([prefix])
    if isinstance(prefix, tuple):
        return tuple(prefix)
    raise UsageError(
        f"prefix must be a str, bytes or a tuple, not {type(prefix).__qualname__}; for tuple keys, "
        "pass their first elements as a tuple"
    )


def has_prefix(key: Any, prefix: Prefix) -> bool:
    """Return whether a key starts with a result of `check_prefix` and has its type."""
    return type(key) is type(prefix) and bool(key[: len(prefix)] == prefix)
