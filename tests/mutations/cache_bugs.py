"""Mutations of the cache's write path."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "an increment renews the counter's expiry",
        "cache",
        "cache/write.c",
        "    next.trailer.expires = old->trailer.expires;\n",
        "",
    ),
    Bug(
        "a conditional put matches an absent key",
        "cache",
        "cache/write.c",
        "return wanted == 0;",
        "return true;",
    ),
    Bug(
        "put_if_absent replaces a value",
        "cache",
        "cache/write.c",
        "    if (has_value(self)) return conflict(self);\n",
        "",
    ),
    Bug(
        "a saved entry stays dirty",
        "cache",
        "cache/write.c",
        "(old.trailer.flags & ~DSM_ENTRY_DIRTY) | DSM_ENTRY_RESAVED",
        "old.trailer.flags | DSM_ENTRY_RESAVED",
    ),
    Bug(
        "a value that grows evicts nothing",
        "cache",
        "cache/write.c",
        "if (!placement->ticket || placement->queue == DSM_QUEUE_DIRTY) return true;",
        "if (placement->bytes) return !placement->ticket || placement->queue == DSM_QUEUE_DIRTY;",
    ),
)
