"""Mutations of queues."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a full queue accepts one more item",
        "queues",
        "sync/sync_queue.c",
        "if (used >= maxsize) return DSM_RETRY;",
        "if (used > maxsize) return DSM_RETRY;",
    ),
    Bug(
        "the length counts slots instead of items",
        "queues",
        "sync/sync_queue.c",
        "*length = extra < slots ? slots - extra : slots > 0;",
        "*length = slots;",
    ),
    Bug(
        "the counts are not repaired after a kill",
        "queues",
        "sync/sync_queue.c",
        "  return repair_extras(call, sync, head, tail);\n",
        "  return DSM_OK;\n",
    ),
    Bug(
        "the size omits requeued items",
        "queues",
        "sync/sync_queue.c",
        "out->waiting = inside + again;",
        "out->waiting = inside;",
    ),
    Bug(
        "join ignores items that await acknowledgment",
        "queues",
        "sync/sync_queue.c",
        "out->unfinished = out->waiting + held;",
        "out->unfinished = out->waiting + 0 * held;",
    ),
    Bug(
        "a reservation takes no space",
        "queues",
        "sync/sync_queue.c",
        "  used += reserved;\n",
        "",
    ),
    Bug(
        "a get raises after a shutdown although an item may return",
        "queues",
        "sync/sync_queue.c",
        "    if (counts.unfinished) return DSM_RETRY;\n",
        "",
    ),
)
