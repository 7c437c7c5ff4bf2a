"""Former names behave as they did, and warn of nothing."""

from __future__ import annotations

import json

import pytest

import dsm_native as dsm
from dsm_native._base.aliases.names import STATS_KEYS, VALUES, current_value
from dsm_native.testing.network import Conditions, Network
from dsm_native.testing.protocol import Message

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")


@pytest.mark.parametrize("create", [dsm.Cluster, dsm.open])
def test_former_settings_and_statistics(name, create):
    with create(name=name, nodes=1, stripes=64, recovery="adopt", faults=True) as cluster:
        assert cluster.recovery == "adopt"
        assert cluster.recovery == "takeover"
        stats = cluster.stats()
        merged = stats["recovery"] | stats["nodes"][0]
        assert all(merged[current] == merged[former] for current, former in STATS_KEYS.items())
        cluster["key"] = 1
        assert cluster.faults.corrupt(0, area="subs").area == "subs"


@pytest.mark.parametrize(("current", "former"), VALUES.items())
def test_a_renamed_value_equals_both_names_and_no_other(current, former):
    value = current_value(former)
    assert [value == name for name in (current, former, "other", None)] == [1, 1, 0, 0]
    assert [name != value for name in (current, former, "other", None)] == [0, 0, 1, 1]
    assert value in {current}
    assert json.dumps(value) == f'"{current}"'


def test_the_former_name_of_heal():
    network = Network(1, Conditions())
    network.cut(0, 1)
    network.mend(0, 1)
    assert network.delays(Message(0, 1, "hello"))
