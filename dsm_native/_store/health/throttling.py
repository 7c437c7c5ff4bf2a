"""Keeps a control group below `memory.high`, at which the kernel stalls it unless it can swap.

No write is refused at that limit. A cache's own puts evict before it (csrc/cache/headroom.h). For
all other growth, the thread that watches a cluster (log.py or unlinking.py) evicts or warns.
"""

from __future__ import annotations

import contextlib

from dsm_native._base.log import warn
from dsm_native._native.cluster.budget import UNLIMITED, Budget, relieve_group
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import DSMError

HAS_HIGH_LIMIT = Budget().high != UNLIMITED  # other processes are spared the polling
_CULPRIT_SHARE = 8  # of the limit; less shared memory is not blamed for reaching it


def avert_throttling(handle: Handle) -> None:
    """Near the limit, evict cache entries. Warn once if they do not suffice."""
    if not (budget := Budget()).excess:
        return
    with contextlib.suppress(DSMError):  # the cluster may be stopping
        if relieve_group(handle, budget):
            return
    if budget.shared >= budget.high // _CULPRIT_SHARE:
        warn(
            "cluster %r: the memory limit memory.high (MemoryHigh) of %d MiB is nearly used up, "
            "with %d MiB in shared memory. Writes still succeed, but beyond that limit the kernel "
            "stalls every process of the service; store less, raise the limit, or allow swap",
            handle.name, budget.high >> 20, budget.shared >> 20, once="memory.high",
        )  # fmt: skip
