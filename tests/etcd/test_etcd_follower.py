"""A host's replica catches up on any backlog, through any process, and can be stopped."""

from __future__ import annotations

import asyncio
import enum
import select
import socket
import sys
import threading
import types

import pytest
from processes import fresh_name

import dsm_native as dsm
from dsm_native._etcd import follower
from dsm_native._etcd.application import observe_revisions
from dsm_native._etcd.gateway import Gateway
from dsm_native._native.regions.mirror import PARTIAL


@pytest.fixture(scope="module")
def shop(members):
    """A separate application, because these tests check its revisions and stop its thread."""
    with dsm.open(f"{members.address}/{fresh_name()}") as opened:
        yield opened


def test_keys_of_classes_that_the_follower_does_not_have(shop, monkeypatch):
    """The follower imports nothing, because any writer to etcd can choose the module's name."""
    module = types.ModuleType("paints")
    colour = module.Colour = enum.Enum("Colour", "RED BLUE", module="paints")
    region, near = shop.region("paints"), shop.region("paints", consistency="causal")
    imported = []
    monkeypatch.setattr(
        "dsm_native._native.values.keys.import_module",
        lambda name: sys.modules.get(name) or imported.append(name),
    )
    for anew in (False, True):
        shop._follower.close()
        monkeypatch.setitem(sys.modules, "paints", module)
        region.clear()
        expected = {colour.RED: anew, (colour.BLUE, anew): 2}
        region.update(expected)
        monkeypatch.delitem(sys.modules, "paints")
        if anew:
            shop._follower.mark.begin(shop._follower.mark.started, follower.LOADING)
        assert len(near) == 2
        monkeypatch.setitem(sys.modules, "paints", module)
        assert dict(near) == expected
    assert not imported


def test_changes_with_slow_notifications(shop, monkeypatch):
    """etcd gathers all that a host has missed before it sends the first byte."""
    near = shop.region("missed", consistency="causal")
    shop._follower.close()
    near["a"] = 1
    monkeypatch.setattr(follower, "QUIET_S", 1e-4)
    assert near["a"] == 1
    shop._follower.close()


def test_oversized_page_is_requested_in_parts(shop, monkeypatch):
    """This happens when large values follow many small ones."""
    near, read = shop.region("pages", consistency="causal"), shop._gateway.read

    def slow(path, body, timeout=None):
        if body.get("limit", 0) > follower.PAGE:
            raise dsm.UnreachableError("timed out")
        return read(path, body, timeout)

    shop._follower.close()
    near.update(dict.fromkeys(range(50), 1))
    shop._follower.mark.begin(shop._follower.mark.started, follower.LOADING)
    monkeypatch.setattr(shop._gateway, "read", slow)
    assert len(near) == 50


def test_watch_uses_the_member_that_answered(members):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = members.clients[0], silent.getsockname()[1]
        gateway = Gateway(tuple(f"127.0.0.1:{port}" for port in ports), 20)
        gateway._member_index = 0
        gateway._get_connection(gateway.deadline_after(None))
        gateway._member_index = 1  # as another thread may leave it
        with gateway.watch({"create_request": {"key": "AA=="}}, 20, lambda: True) as watch:
            assert next(iter(watch))["created"]
        assert not select.select([silent], [], [], 0)[0]
        gateway._disconnect()


def test_watch_ends_when_its_member_is_abandoned(members):
    gateway = Gateway((f"127.0.0.1:{members.clients[0]}",), 20)
    gateway._get_connection(gateway.deadline_after(None))
    looks = []

    def disconnect():
        looks.append(gateway._disconnect())
        return True

    request = {"create_request": {"key": "AA=="}}
    with (
        pytest.raises((follower.LostError, dsm.UnreachableError)),
        gateway.watch(request, 0.01, disconnect) as watch,
    ):
        list(watch)
    assert len(looks) == 1


def test_a_follower_that_was_killed_at_the_very_end_of_a_change(shop):
    near = shop.region("torn", consistency="causal")
    near.update({"a": 1, "b": 2})
    assert len(near) == 2
    shop._follower.close()
    mark = shop._follower.mark
    mark.finish(shop._follower.tick())  # so that no notification is pending
    mark.begin(mark.applied, PARTIAL)
    assert near["a"] == 1


def test_follower_stops_although_a_reader_requests_help(shop, monkeypatch):
    shop.region("ending", consistency="causal")
    following, asking, answer = shop._follower, threading.Event(), threading.Event()
    following.close()
    monkeypatch.setattr(following, "_follow", lambda: (asking.set(), answer.wait(60)))
    following.start()
    assert asking.wait(20)
    ended, thread = following._stopping, following._thread
    others = [
        threading.Thread(target=each, daemon=True) for each in (following.close, following.start)
    ]
    others[0].start()
    assert ended.wait(20)
    others[1].start()
    others[1].join(0.2)  # until it has restarted, if it does so now
    answer.set()
    for each in (thread, *others):
        each.join(20)
        assert not each.is_alive()
    following.close()


def test_lagging_replica_blocks_no_event_loop(shop, monkeypatch):
    near = shop.region("awaited", consistency="causal")
    shop._follower.close()
    near["a"] = 1
    monkeypatch.setattr(shop._follower, "start", lambda: None)
    with pytest.raises(dsm.WaitTimeoutError, match="did not catch up"):
        asyncio.run(near.wait_async("a", timeout=0.01))


def test_handover_applies_after_etcd_was_restored(shop):
    with dsm.open(f"{shop.url}.back", host=shop.host_name) as back:
        near = back.region("a", consistency="causal")
        observe_revisions([(back.url, 1 << 40)])
        assert "a" not in near
        assert back._observed_revision() < 1 << 39
        observe_revisions([(back.url, 1 << 39)])
        assert back._observed_revision() == 1 << 39


def test_an_application_does_not_inherit_the_revision_of_another(shop):
    shop.region("a")["key"] = 1
    assert shop._observed > 0
    with dsm.open(f"{shop.url}.other", host=shop.host_name) as other:
        assert other._observed == 0
