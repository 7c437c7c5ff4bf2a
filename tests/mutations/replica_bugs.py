"""Mutations of replicated regions, and of the members that run their consensus protocols."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a causal write is applied before its dependencies",
        "replicas",
        "replica/apply.c",
        "!dsm_replica_covers(group, replica, record.seen)",
        "false",
    ),
    Bug(
        "an aborted transaction is applied",
        "replicas",
        "replica/apply.c",
        "  if (verdict == DSM_VERDICT_ABORT) record->operation = DSM_OP_NONE;\n",
        "",
    ),
    Bug(
        "an undecided transaction is applied",
        "replicas",
        "replica/apply.c",
        "*decided = verdict != DSM_VERDICT_NONE;",
        "*decided = true;",
    ),
    Bug(
        "the first replica to apply a record drops its payload",
        "replicas",
        "replica/apply.c",
        "position != DSM_POSITION_LOST))\n      return;",
        "position != DSM_POSITION_LOST))\n      break;",
    ),
    Bug(
        "a record crosses a cut link",
        "replicas",
        "replica/apply.c",
        "if (dsm_links_clean(space) || dsm_group_uses_consensus(group)) return true;",
        "if (group) return true;",
    ),
    Bug(
        "a replica without memory stops the collection of tombstones",
        "replicas",
        "replica/tombstones.c",
        "if (count(group) >= DSM_OPLOG_SLOTS)",
        "if (!group)",
    ),
    Bug(
        "the journal accepts a corrupt record",
        "consensus",
        "consensus/journal.c",
        " && record->check == compute_check(record, length);",
        ";",
    ),
    Bug(
        "compaction does not move the journal's index",
        "consensus",
        "consensus/journal.c",
        "    self->offsets[number] = end + 1;\n",
        "",
    ),
    Bug(
        "the number of spilled values is not persisted",
        "consensus",
        "consensus/journal.c",
        "  dsm_sync_set(self->space, &state_of(self)->spilled, self->spilled);\n",
        "",
    ),
    Bug(
        "a journal record is not committed",
        "consensus",
        "consensus/journal.c",
        "  commit(self, self->half, offset + (uint32_t)needed);\n",
        "  self->end = offset + (uint32_t)needed;\n",
    ),
    Bug(
        "a member does not save its state",
        "consensus",
        "consensus/member.c",
        "dsm_journal_write(&member->journal, number, bytes, length);",
        "DSM_OK;",
    ),
)
