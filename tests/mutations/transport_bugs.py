"""Mutations of the FIFOs and call queues behind `dsm_native.mp`."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a full FIFO accepts one more message",
        "transport",
        "mem/fifo.c",
        "< fifo->shared->capacity",
        "<= fifo->shared->capacity",
    ),
    Bug(
        "a slot is reused while its chunk is being read",
        "transport",
        "mem/fifo.c",
        "> read_chunks) continue;",
        "> read_chunks + 1) continue;",
    ),
    Bug(
        "a half-written chunk moves to a free slot",
        "transport",
        "mem/fifo.c",
        " && within == 0",
        "",
    ),
    Bug(
        "a trim frees unread chunks",
        "transport",
        "mem/fifo.c",
        " || word > read_chunks",
        " || !read_chunks",
    ),
    Bug(
        "chunks behind the slots are not freed",
        "transport",
        "mem/fifo.c",
        "chunks * CHUNK_BYTES);",
        "1);",
    ),
    Bug(
        "a killed holder leaves an end unusable",
        "transport",
        "mem/fifo.c",
        "dsm_os_mutex_consistent(&own->mutex);",
        "return false;",
    ),
    Bug(
        "the blocks of a killed put or get stay sent",
        "transport",
        "mem/fifo.c",
        "count_at(fifo, end) + (end == DSM_FIFO_PUT)",
        "0",
    ),
    Bug(
        "the blocks of a killed holder are never emptied",
        "transport",
        "mem/blocks.c",
        "if (dsm_blocks_is_dead(table, state))",
        "if (!state)",
    ),
    Bug(
        "the end of a queue empties a loan",
        "transport",
        "mem/blocks.c",
        "!(state & HELD) && bytes_of",
        "bytes_of",
    ),
    Bug(
        "a call is forgotten if its worker dies while taking it",
        "transport",
        "mem/call_queue.c",
        "&place->wanted, record->serial",
        "&place->wanted, 0",
    ),
    Bug(
        "a death fails the call that another worker has won",
        "transport",
        "mem/call_queue.c",
        "(&place->taken) == record.serial",
        "(&place->wanted) == record.serial",
    ),
    Bug(
        "a started call is reported as unstarted",
        "transport",
        "mem/call_queue.c",
        ": DSM_CALL_LOST;",
        ": DSM_CALL_UNSTARTED;",
    ),
    Bug(
        "the latest outcome is delivered first",
        "transport",
        "mem/call_queue.c",
        "first->record.function) < 0",
        "first->record.function) > 0",
    ),
)
