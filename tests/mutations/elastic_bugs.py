"""Mutations of stripe moves and of the node table, in csrc/{mem,object,node}.

Each is a change of a few words and must be caught by the C programs that `plant.py` runs for the
engine. `old` occurs exactly once in its file.
"""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a read does not recheck the epoch",
        "engine",
        "object/read_lookup.h",
        " == read->route_word &&\n         dsm_space_current(space, read->epoch);",
        " == read->route_word;",
    ),
    Bug(
        "a writer does not check for outdated mappings",
        "engine",
        "object/stripe_lock.c",
        "DSM_UNLIKELY(behind(call->space))",
        "false",
    ),
    Bug(
        "a node's new segment is not mapped",
        "engine",
        "mem/nodes.c",
        "segment->base && space->segment_numbers[node] == entry.segment_number",
        "segment->base != NULL",
    ),
    Bug(
        "writes made during a stripe move are not copied",
        "engine",
        "object/move.c",
        "  DSM_TRY(source_moved(call, self, &moved));\n",
        "  DSM_TRY(source_moved(call, self, &moved));\n  moved = false;\n",
    ),
    Bug(
        "keys deleted during a stripe move reappear",
        "engine",
        "object/move.c",
        "DSM_TRY(dsm__move_prune(call, self, position, &complete));",
        "complete = true;",
    ),
    Bug(
        "a stripe's generation decreases when it moves",
        "engine",
        "object/move.c",
        "  DSM_TRY(raise_generations(call, self, route));\n",
        "",
    ),
    Bug(
        "a move does not record its leftovers",
        "engine",
        "object/move.c",
        "  dsm_leftovers_add(call->space, self->stripe, surplus);\n",
        "",
    ),
    Bug(
        "recovery ignores the nodes that have leftovers",
        "engine",
        "object/stripe_lock.c",
        "  uint64_t nodes = dsm_leftovers_read(space, stripe) & "
        "dsm_load_relaxed_u64(&space->nodes_present);",
        "  uint64_t nodes = 0;",
    ),
    Bug(
        "a stripe is moved to a draining node",
        "engine",
        "object/move.c",
        "entry.state != DSM_NODE_UP || ",
        "",
    ),
    Bug(
        "a node is removed while a route still includes it",
        "engine",
        "node/node_lifecycle.c",
        "    if (dsm_route_contains(&route, node))\n",
        "    if (false)\n",
    ),
    Bug(
        "a move ignores a region's lower replication factor",
        "engine",
        "object/move_copy.c",
        "  return copies >= 1 && copies < count ? copies : count;",
        "  return count;",
    ),
)
