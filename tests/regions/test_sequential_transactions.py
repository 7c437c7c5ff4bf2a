"""Transactions over sequential and mixed regions have the guarantees of consensus regions."""

from __future__ import annotations

import pytest
from test_agreed_transactions import (  # noqa: F401
    regions,
    test_a_checkpoint_has_all_of_it_or_nothing,
    test_a_kill_at_any_step_leaves_all_or_nothing,
    test_decisions_go_with_their_records,
    test_it_is_not_shown_what_was_not_there_together,
    test_many_at_once_lose_nothing,
    test_several_regions_change_together,
    test_what_has_changed_aborts_it,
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


def test_none_waits_for_a_decision_that_nobody_can_make(cluster):
    with pytest.raises(dsm.UsageError, match="blocking"):
        cluster.region("loans").transaction(blocking=True).region(cluster.region("cash"))
