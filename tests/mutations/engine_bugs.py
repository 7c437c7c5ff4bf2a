"""Mutations of the engine's read and write paths, from csrc/mem to csrc/transaction.

Each is a change of a few words and must be caught by the C programs that `plant.py` runs for the
engine. `old` occurs exactly once in its file.
"""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a fast-path read does not recheck the generation",
        "engine",
        "object/fast_read.h",
        "  return dsm_load_relaxed_u64(&found->copy->gen) == found->gen_word &&\n",
        "  return\n",
    ),
    Bug(
        "a fast-path read does not recheck the route",
        "engine",
        "object/fast_read.h",
        "dsm_load_relaxed_u64(dsm_space_route(space, found->stripe)) == found->route_word &&",
        "",
    ),
    Bug(
        "a copied value is returned without validation",
        "engine",
        "object/read.c",
        "  if (read->pin == DSM_PIN_NONE && DSM_UNLIKELY(!dsm_read_valid(space, read)))"
        " return DSM_RETRY;\n",
        "",
    ),
    Bug(
        "a table lookup is trusted without validation",
        "engine",
        "object/read_lookup.c",
        "  if (DSM_UNLIKELY(!dsm_read_valid(space, out))) return DSM_RETRY;\n",
        "",
    ),
    Bug(
        "the primary is written before the backups",
        "engine",
        "stripe/put.c",
        "  for (uint32_t i = change->replicas; i-- > 0;) list_put(self, &log, i);",
        "  for (uint32_t i = 0; i < change->replicas; i++) list_put(self, &log, i);",
    ),
    Bug(
        "a single-pass overwrite writes the primary before the backups",
        "engine",
        "object/overwrite.c",
        "  for (uint32_t i = replicas; i-- > 0; log.count",
        "  for (uint32_t i = 0; i < replicas; i++, log.count",
    ),
    Bug(
        "the slot is published before the object has its version",
        "engine",
        "stripe/put.c",
        "  dsm_log_once(log, segment, &object->version, change->version);\n"
        "  dsm_log_once(log, segment, found->slot, dsm_slot_make(offset, change->key));\n",
        "  dsm_log_once(log, segment, found->slot, dsm_slot_make(offset, change->key));\n"
        "  dsm_log_once(log, segment, &object->version, change->version);\n",
    ),
    Bug(
        "a put does not increment the generation",
        "engine",
        "stripe/put.c",
        "  dsm_log_once_sealed(log, segment, &copy->gen, change->gen);\n",
        "",
    ),
    Bug(
        "the old object is freed before the generation is incremented",
        "engine",
        "stripe/put.c",
        "  dsm_log_once_sealed(log, segment, &copy->gen, change->gen);\n"
        "  list_old(self, log, replica);\n",
        "  list_old(self, log, replica);\n"
        "  dsm_log_once_sealed(log, segment, &copy->gen, change->gen);\n",
    ),
    Bug(
        "an overwritten object's version is not cleared",
        "engine",
        "stripe/slab_overwrite.c",
        "  dsm_log_once(log, node + 1, (const dsm_atomic_u64 *)(const void *)extent, 0);\n",
        "  (void)extent;\n",
    ),
    Bug(
        "an overwritten object's memory is not freed",
        "engine",
        "stripe/slab_overwrite.c",
        "  slab->bits &= ~old;\n",
        "",
    ),
    Bug(
        "an intent is armed after its effects",
        "engine",
        "mem/intent.c",
        "  dsm_store_release_u64(&intent->armed, checksum(intent, log->count, log->salt, 0, 0));",
        "  apply_entries(log->call->space, intent, log->count);\n"
        "  dsm_store_release_u64(&intent->armed, checksum(intent, log->count, log->salt, 0, 0));",
    ),
    Bug(
        "recovery skips the last word of an intent",
        "engine",
        "mem/intent.c",
        "  apply_entries(space, intent, count);",
        "  apply_entries(space, intent, count - (count > 1));",
    ),
    Bug(
        "a corrupt intent is applied",
        "engine",
        "mem/intent.c",
        " || checksum(intent, count, salt, decision, decided) != armed)",
        ")",
    ),
    Bug(
        "a change saves no pre-image for the checkpoint",
        "engine",
        "stripe/change.c",
        "  if (DSM_UNLIKELY(snapshot != 0) && !self->copies) keep(self, snapshot);",
        "  (void)snapshot, (void)keep;",
    ),
    Bug(
        "a commit saves no pre-image for the checkpoint",
        "engine",
        "transaction/transaction.c",
        "  if (DSM_UNLIKELY(snapshot != 0)) keep(self, snapshot);",
        "  (void)snapshot, (void)keep;",
    ),
    Bug(
        "a move records a generation for the checkpoint like a write",
        "engine",
        "stripe/change.c",
        "DSM_UNLIKELY(snapshot != 0) && !self->copies",
        "DSM_UNLIKELY(snapshot != 0)",
    ),
    Bug(
        "a checkpoint includes objects newer than its snapshot point",
        "engine",
        "checkpoint/scan_slice.c",
        "  if (header.version > scan->gen || ",
        "  if (",
    ),
    Bug(
        "runs pinned for a checkpoint are reused",
        "engine",
        "mem/pin_scan.c",
        "  if (is_pinned_by_snapshot(space, query)) return true;",
        "  (void)is_pinned_by_snapshot;",
    ),
)
