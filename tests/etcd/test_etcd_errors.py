"""Errors name their cause, and say "Nothing was changed" only when that is certain."""

from __future__ import annotations

import contextlib
import http.server
import json
import pickle
import threading

import pytest
from etcd_members import free_ports
from processes import fresh_name

import dsm_native as dsm
from dsm_native._etcd.gateway import Gateway


@contextlib.contextmanager
def failing_member(status, body):
    """Yield the address of a server that gives every request the same reply."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.end_headers()
            self.wfile.write((body if isinstance(body, str) else json.dumps(body)).encode())

        def log_message(self, *arguments):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def put_through(*addresses):
    gateway = Gateway(addresses, 20)
    gateway._member_index = 0
    try:
        return gateway.change("/v3/kv/put", {"key": "eA=="})
    finally:
        gateway._disconnect()


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (503, {"code": 14, "error": "etcdserver: rpc not supported for learner"}),
        (400, {"code": 9, "message": "etcdserver: rpc not supported for learner"}),
        (503, {"code": 14, "message": "etcdserver: no leader"}),
        (429, {"code": 8, "message": "etcdserver: too many requests"}),
        (404, "404 page not found"),
    ],
)
def test_unusable_members_are_skipped(members, status, body):
    with failing_member(status, body) as address:
        assert put_through(address, f"127.0.0.1:{members.clients[0]}")["header"]


@pytest.mark.parametrize(
    ("status", "code", "text"),
    [
        (503, 14, "etcdserver: request timed out"),
        (503, 14, "etcdserver: leader changed"),
        (429, 8, "etcdserver: mvcc: database space exceeded"),
        (502, None, "Bad Gateway"),
    ],
)
def test_a_write_that_may_be_applied_is_not_repeated(members, status, code, text):
    with (
        failing_member(status, {"code": code, "message": text} if code else text) as address,
        pytest.raises(dsm.OutcomeUnknownError, match=text) as caught,
    ):
        put_through(address, f"127.0.0.1:{members.clients[0]}")
    error = pickle.loads(pickle.dumps(caught.value))
    assert "may have been made" in str(error)
    assert isinstance(error, dsm.StoreFullError) == (code == 8)


@pytest.mark.parametrize("timeout", [0, 0.1])
def test_a_write_names_why_no_member_served_it(timeout):
    with (
        dsm.open(f"etcd://127.0.0.1:{free_ports(1)[0]}/shop") as shop,
        pytest.raises(dsm.UnreachableError, match="refused"),
    ):
        shop.default.put("a", 1, timeout=timeout)


def test_put_many_reports_the_batches_that_were_stored(application, monkeypatch):
    def items():
        yield from ((number, 1) for number in range(129))
        monkeypatch.setattr(application._gateway, "change", refuse)

    def refuse(*request):
        raise dsm.UnreachableError("no member. Nothing was changed")

    with pytest.raises(dsm.UnreachableError, match="Only the first 128 keys"):
        application.region("partial").put_many(items())


def test_put_many_reports_the_keys_before_an_invalid_value(application):
    region = application.region("invalid")
    with pytest.raises(dsm.LimitError, match="first 2 keys"):
        region.put_many({"a": 1, "b": 2, "large": bytes(2 << 20), "c": 3})
    assert dict(region) == {"a": 1, "b": 2}


def test_timeout_zero_tries_once_and_a_closed_application_not_at_all(application):
    with dsm.open(application.url, host=fresh_name()) as shop:
        region = shop.region("once")
        region.put("a", 1, timeout=0, ttl=600)
        assert region.add("a", timeout=0) == 2
    for call in (region.clear, lambda: region["a"], region.lock("a").acquire, lambda: shop["a"]):
        with pytest.raises(dsm.ClosedError):
            call()
    assert application.region("once")["a"] == 2
