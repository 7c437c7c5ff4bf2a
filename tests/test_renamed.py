"""Former names work for one more version, and say what they are called now."""

from __future__ import annotations

import re

import pytest
from processes import ROOT

import dsm_native as dsm
from dsm_native._base.aliases import FORMER
from dsm_native.testing.network import Conditions, Network
from dsm_native.testing.protocol import Message


@pytest.mark.parametrize("make", [dsm.Cluster, dsm.open])
def test_former_names_of_a_cluster(name, make):
    with pytest.warns(DeprecationWarning, match="'adopt' is now called 'takeover'") as told:
        cluster = make(name=name, nodes=1, stripes=64, recovery="adopt", faults=True)
    with cluster:
        assert (cluster.recovery, told[0].filename) == ("takeover", __file__)
        stats = cluster.stats()
        figures = stats["recovery"] | stats["nodes"][0]
        assert len([now for now in figures if FORMER.get(now) in figures]) == 6
        cluster["key"] = 1
        with pytest.warns(DeprecationWarning, match="'subs'"):
            assert cluster.faults.corrupt(0, area="subs").area == "stripe_copies"


def test_the_former_name_of_heal():
    network = Network(1, Conditions())
    network.cut(0, 1)
    with pytest.warns(DeprecationWarning, match="'heal'"):
        network.mend(0, 1)
    assert network.delays(Message(0, 1, "hello"))


def test_the_documents_list_them_all():
    table = (ROOT / "docs/limits.md").read_text().partition("## Former names")[2]
    assert dict(re.findall(r"^\| `(\w+)` \| `(\w+)` \|", table, re.MULTILINE)) == FORMER
