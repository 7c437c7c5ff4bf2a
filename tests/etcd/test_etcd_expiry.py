"""A TTL holds although etcd restarts leases, and whatever the client's clock says."""

from __future__ import annotations

import math
import time
import types

import pytest
from processes import eventually, fresh_name

import dsm_native as dsm
from dsm_native._etcd import expiry, follower
from dsm_native._etcd.keyspace import encode_key, encode_value, to_base64


@pytest.fixture
def overdue(application, monkeypatch):
    """A region whose key "a" is past its deadline while its lease still runs."""
    region = application.region(fresh_name())
    region.put("a", 1, ttl=600)
    region.put("b", 2, ttl=6000)
    monkeypatch.setattr(expiry, "read_clock", lambda _: time.time() + 610)
    return region


@pytest.mark.parametrize(
    "is_gone",
    [
        lambda region: "a" not in region,
        lambda region: region.get("a") is None,
        lambda region: region.get_many("ab") == [None, 2],
        lambda region: dict(region.items()) == {"b": 2},
        lambda region: region.add("a") == 1,
        lambda region: region.put("a", 3, if_version=0),
        lambda region: region.transact(lambda transaction: "a" not in transaction),
    ],
)
def test_an_overdue_value_is_absent(overdue, is_gone):
    assert is_gone(overdue)
    assert overdue["b"] == 2


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda region, version: region.delete("a"), dsm.KeyNotFoundError),
        (lambda region, version: region.delete("a", if_version=version), dsm.VersionConflictError),
        (lambda region, version: region.put("a", 2, if_version=version), dsm.VersionConflictError),
    ],
)
def test_an_overdue_value_cannot_be_changed(application, monkeypatch, change, error):
    region = application.region(fresh_name())
    overdue, alive = region.put("a", 1, ttl=600), region.put("b", 1, ttl=6000)
    monkeypatch.setattr(expiry, "read_clock", lambda _: time.time() + 610)
    with pytest.raises(error):
        change(region, overdue)
    assert region.delete("b", if_version=region.put("b", 2, ttl=6000, if_version=alive))
    assert len(region) == 0


def test_a_lease_without_a_deadline_is_never_overdue(application):
    region, gateway = application.region(fresh_name()), application._gateway
    gateway.change("/v3/lease/grant", {"TTL": "600", "ID": "7"})  # below every deadline
    value = to_base64(encode_value("a", 1, False))
    put = {"key": encode_key(region._prefix, "a"), "value": value, "lease": "7"}
    gateway.change("/v3/kv/put", put)
    assert region.delete("a")
    assert "a" not in region


def test_the_follower_removes_overdue_values(application, overdue, monkeypatch):
    monkeypatch.setattr(follower, "read_clock", expiry.read_clock)
    with dsm.open(application.url, host=fresh_name()) as shop:
        near = shop.region(overdue.name, consistency="eventual")
        eventually(lambda: list(near) == ["b"], "the value is removed")


@pytest.mark.parametrize("skew", [-3600, 0, 3600])
def test_the_deadline_follows_the_clock_of_etcd(application, monkeypatch, skew):
    clock = types.SimpleNamespace(time=lambda: time.time() + skew, monotonic=time.monotonic)
    monkeypatch.setattr(expiry, "time", clock)
    with dsm.open(application.url, host=fresh_name()) as shop:
        before = time.time()
        shop.default.put("a", 1, ttl=600)
        pair = shop.default._find("a")
        assert before + 600 <= expiry.read_deadline(pair) <= time.time() + 603
        assert expiry.read_deadline({**pair, "lease": shop._leases.grant(600)}) == math.inf


def test_a_lease_is_requested_within_the_timeout_of_the_put(application, monkeypatch):
    gateway, timeouts = application._gateway, []
    read = gateway.read

    def record(path, request, timeout=None):
        if path == "/v3/lease/grant":
            timeouts.append(timeout)
        return read(path, request, timeout)

    monkeypatch.setattr(gateway, "read", record)
    application.region(fresh_name()).put("a", 1, ttl=600, timeout=100)
    assert timeouts
    assert max(timeouts) <= 100


def test_lease_whose_id_is_taken_is_granted_under_another(application, monkeypatch):
    gateway, taken = application._gateway, application._leases.grant(600)
    monkeypatch.setattr(expiry, "_append_checksum", lambda *_: int(taken))
    assert expiry.grant_lease(gateway, "key", 600, time.monotonic() + 100) != str(taken)
