"""Decides whether an event keeps, saves or removes a cluster.

The core removes only clusters without a checkpoint schedule on its own (csrc/node/lifetime.h), and
an owned cluster whose processes were all killed. Every other removal follows this table. Unsaved
values of a write-back cache and detached tasks hold a cluster too (_cluster/expiry.py).
"""

KEEP, SAVE, REMOVE = "keep", "save", "remove"

# The states of the data. After the action SAVE, the caller decides again with the new state.
SAVED = "saved"  # a checkpoint has every write, or the cluster has no schedule
UNSAVED = "unsaved"
FAILED = "failed"  # the checkpoint for this event has failed

INTERVAL = "interval"  # the time between checkpoints has passed
SIGTERM = "sigterm"  # that signal is about to end a client
LEAVE = "leave"  # a client closes or a unit stops, and the cluster is in use or lingers
LAST_LEAVE = "last leave"  # the owner, or the last client or unit of a cluster without `linger`
EXPIRY = "expiry"  # the guard, `dsm clean` or `Cluster(name=...)` finds that `linger` has passed
REOPEN = "reopen"  # `open` or `attach` finds that, and the cluster is not restored at its start
SWEEP = "sweep"  # an unrelated process finds that, and the cluster has no guard
STOP = "stop"  # `dsm stop`
DISCARD = "discard"  # `dsm stop --no-checkpoint`

STATES =        (SAVED,  UNSAVED, FAILED)  # fmt: skip
TABLE = {
    INTERVAL:   (KEEP,   SAVE,    KEEP),
    SIGTERM:    (KEEP,   SAVE,    KEEP),
    LEAVE:      (KEEP,   SAVE,    KEEP),
    LAST_LEAVE: (REMOVE, SAVE,    KEEP),
    EXPIRY:     (REMOVE, SAVE,    KEEP),
    REOPEN:     (REMOVE, SAVE,    KEEP),
    SWEEP:      (REMOVE, KEEP,    KEEP),
    STOP:       (REMOVE, SAVE,    KEEP),
    DISCARD:    (REMOVE, REMOVE,  REMOVE),
}  # fmt: skip


def decide(event: str, state: str) -> str:
    """Return KEEP, SAVE or REMOVE."""
    return TABLE[event][STATES.index(state)]


def may_remove(event: str, is_saved: bool) -> bool:
    """Return whether the event removes the cluster, given the outcome of its checkpoint."""
    return decide(event, SAVED if is_saved else FAILED) == REMOVE


def describe_rescue(name: str) -> str:
    """Return the advice for a cluster that stays because its last save has failed."""
    return (
        f"the cluster stays in memory; to save it, correct the cause and run `dsm stop {name}` or "
        f"open it again; to discard it, run `dsm stop {name} --no-checkpoint`"
    )
