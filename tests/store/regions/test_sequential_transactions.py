"""Transactions over sequential and mixed regions have the guarantees of consensus regions."""

from __future__ import annotations

import pytest
from test_consensus_transactions import (  # noqa: F401
    regions,
    test_a_kill_at_any_step_leaves_all_or_nothing,
    test_checkpoint_contains_all_of_a_transaction_or_none,
    test_concurrent_change_aborts_the_transaction,
    test_concurrent_transactions_lose_no_update,
    test_decisions_are_removed_with_their_records,
    test_several_regions_change_together,
    test_transaction_never_reads_an_inconsistent_state,
)

import dsm_native as dsm


@pytest.fixture(scope="module")
def cluster():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as made:
        made.region("cash", consistency="sequential")
        made.region("bank", consistency="sequential")
        made.region("loans", protocol="raft")
        yield made
        assert made.check().clean


def test_no_transaction_waits_for_an_impossible_decision(cluster):
    with pytest.raises(dsm.UsageError, match="blocking"):
        cluster.region("loans").transaction(blocking=True).region(cluster.region("cash"))
