"""Mutations of the handling of scarce and of unused memory."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a request that cannot fit empties the caches",
        "memory",
        "cache/make_space.c",
        "  if (!could_fit(space, &survey, node, bytes)) return false;\n",
        "",
    ),
    Bug(
        "a request is refused on the evidence of a sample",
        "memory",
        "cache/make_space.c",
        "dsm_survey_caches_exactly(space, out);",
        "dsm_survey_caches(space, out);",
    ),
    Bug(
        "a cache is never compacted",
        "memory",
        "cache/headroom.c",
        "return bound.kind == DSM_BOUND_BYTES ?",
        "return bound.kind != DSM_BOUND_BYTES ?",
    ),
    Bug(
        "memory decays although it is reused",
        "memory",
        "mem/arena.c",
        "if (left < dsm_load_relaxed_u32(&arena->idle_pages))",
        "if (false)",
    ),
    Bug(
        "an arena grows while releases are deferred",
        "memory",
        "mem/arena.c",
        "status == DSM_NOT_FOUND && dsm_backing_release_deferred(call)",
        "false",
    ),
)
