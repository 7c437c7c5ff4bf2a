"""Starts a real etcd, and overrides the region fixtures with regions in it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from etcd_members import Members, etcd
from etcd_proxy import Proxy
from processes import fresh_name

import dsm_native as dsm
from dsm_native._etcd import gateway

# Those modules test the behavior of regions. The same tests run here over etcd.
sys.path.append(str(Path(__file__).parent.parent / "store/regions"))
pytest.register_assert_rewrite("test_region", "test_key_wait", "test_transactions", "test_codecs")


@pytest.fixture(scope="session")
def members() -> Iterator[Members]:
    with etcd() as started:
        yield started


@pytest.fixture(scope="module")
def application(members: Members) -> Iterator[Any]:
    """A separate application for the tests of one module, with a private host cluster."""
    name = fresh_name()
    with dsm.open(f"{members.address}/{name}", host=name) as opened:
        yield opened


class Shared:
    """The part of a cluster's interface that the tests of regions use."""

    def __init__(self, application: Any, level: str) -> None:
        self.name, self._application, self._level = application.url, application, level

    def region(self, name: str, allow_pickle: bool = True) -> Any:
        return self._application.region(name, consistency=self._level, allow_pickle=allow_pickle)


@pytest.fixture(params=["strong", "sequential"])
def shared(application: Any, request: pytest.FixtureRequest) -> Shared:
    return Shared(application, request.param)


@pytest.fixture
def region(shared: Shared, request: pytest.FixtureRequest) -> Iterator[Any]:
    opened = shared.region(f"{abs(hash(request.node.name))}")
    yield opened
    opened.clear()


@pytest.fixture
def proxy(members: Members, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(gateway, "REQUEST_S", 60)  # so that only the proxy loses replies
    with Proxy(members.clients[0]) as started:
        yield started


@pytest.fixture
def direct(members: Members) -> Iterator[Any]:
    """An empty application."""
    with dsm.open(f"{members.address}/{fresh_name()}", lock_timeout=60) as opened:
        yield opened


@pytest.fixture
def proxied(proxy: Proxy, direct: Any) -> Iterator[Any]:
    """The application `direct`, as another client reaches it through the proxy."""
    with dsm.open(f"{proxy.address}/{direct.name}", lock_timeout=60) as opened:
        yield opened
