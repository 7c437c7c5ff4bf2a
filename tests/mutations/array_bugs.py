"""Mutations of the blocks that read and write arrays."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a writer saves no undo image",
        "arrays",
        "array/array_session.c",
        "  DSM_TRY(dsm_array_image(call, array, block));\n",
        "",
    ),
    Bug(
        "a block covers only its first tile",
        "arrays",
        "array/array_session.c",
        "block.last = (high - 1) / array->geometry.tile_bytes;",
        "block.last = block.first;",
    ),
    Bug(
        "a writer does not wait for readers",
        "arrays",
        "array/array_session.c",
        "  DSM_TRY(await_claims(call, array, block, true));\n",
        "",
    ),
    Bug(
        "a reader does not wait for a writer",
        "arrays",
        "array/array_session.c",
        "if ((word & ~DSM_ARRAY_AWAITED) == 0) continue;",
        "if (array) continue;",
    ),
    Bug(
        "a block accepts torn tiles",
        "arrays",
        "array/array_session.c",
        "if (block->accepts_torn || block->excludes_only) return DSM_OK;",
        "if (block) return DSM_OK;",
    ),
)
