"""Reads of many keys keep etcd's order, and errors say what became of a write."""

from __future__ import annotations

import pickle

import pytest
from processes import fresh_name
from test_etcd_errors import failing_member

import dsm_native as dsm
from dsm_native._etcd.gateway import Gateway
from dsm_native._native.regions.mirror import LOADING, PARTIAL

on_read = []


def run_action():
    on_read.pop()()


class Trigger:
    """A value whose reader runs the action in `on_read`, in the middle of its call."""

    def __reduce__(self):
        return run_action, ()


@pytest.mark.parametrize("torn", [LOADING, PARTIAL])
def test_get_many_waits_if_the_replica_is_torn_during_the_call(members, torn):
    name = fresh_name()
    with dsm.open(f"{members.address}/{name}", host=name) as shop:
        near = shop.region("feed", consistency="causal", allow_pickle=True)
        near.put_many({"trigger": Trigger(), "key": "old"})
        assert near["key"] == "old"
        follower = shop._follower
        follower.close()

        def tear():
            shop._gateway.change("/v3/kv/deleterange", near._key_range())  # unseen by the session
            follower.mark.begin(follower.mark.started, torn)

        on_read.append(tear)
        assert near.get_many(["trigger", "key"], "deleted") == [None, "deleted"]


@pytest.mark.parametrize(
    ("status", "body", "outcome", "text"),
    [
        (404, "404 page not found", "unchanged", "enable-grpc-gateway: true"),
        (503, {"code": 14, "message": "etcdserver: no leader"}, "unchanged", "no leader"),
        (503, {"code": 14, "message": "etcdserver: request timed out"}, "unknown", "timed out"),
        (429, {"code": 8, "message": "mvcc: database space exceeded"}, "unknown", "is full"),
    ],
)
def test_failed_write_has_an_outcome_and_a_cause(status, body, outcome, text):
    with failing_member(status, body) as address, pytest.raises(dsm.DSMError, match=text) as caught:
        Gateway((address,), 0).change("/v3/kv/put", {"key": "eA=="})
    assert pickle.loads(pickle.dumps(caught.value)).outcome == outcome


@pytest.mark.parametrize("stored", [0, 1, 200])
def test_put_many_is_partial_exactly_if_it_stored_an_item(region, stored):
    with pytest.raises(dsm.KeyTypeError) as caught:
        region.put_many([*((key, key) for key in range(stored)), (object(), "invalid key")])
    assert caught.value.outcome == ("partial" if stored else "unchanged")
    assert len(region) == stored
