"""The Django, cachelib and dogpile.cache adapters with several processes.

The test suites of those projects are in tests/others.
"""

from __future__ import annotations

import os
import time

import pytest
from children import Child

import dsm_native as dsm

ASKING = 8


def together(name, ask):
    """Return the answers of concurrent processes, each with its own handles."""
    with dsm.open(name) as cluster:
        children = [Child(lambda send: send(ask())) for _ in range(ASKING)]
        for child in children:
            with child:
                assert child.receive() == "found"
        return cluster.default.get("calls")


def slow(name):
    dsm.open(name).default.add("calls")
    time.sleep(0.1)
    return "found"


def test_django_calls_a_default_once(name):
    pytest.importorskip("django")
    from dsm_native.django import Cache

    def ask():
        return Cache(name, {"OPTIONS": {"max_bytes": "1M", "linger": 0}}).get_or_set(
            "key", lambda: slow(name)
        )

    assert together(name, ask) == 1


def test_cachelib_counter_is_shared_by_all_processes(name):
    pytest.importorskip("cachelib")
    from dsm_native.cachelib import Cache

    with dsm.open(name):
        children = [
            Child(lambda send: send(Cache(name, linger=0).inc("visits"))) for _ in range(ASKING)
        ]
        assert sorted(child.receive() for child in children) == list(range(1, ASKING + 1))
        for child in children:
            assert child.wait() == 0


def test_dogpile_creates_a_value_once_though_its_creator_is_killed(name):
    pytest.importorskip("dogpile.cache")
    from dogpile.cache import make_region
    from dogpile.cache.region import register_backend

    register_backend("dsm_native", "dsm_native.dogpile", "Backend")  # as its entry point does

    def create():
        if dsm.open(name).default.add("killed") == 1:
            os.kill(os.getpid(), 9)
        return slow(name)

    def ask():
        region = make_region().configure("dsm_native", arguments={"cluster": name, "linger": 0})
        return region.get_or_create("key", create)

    with dsm.open(name), Child(lambda _: ask()) as first:
        assert first.wait() == 9
        assert together(name, ask) == 1


def test_cachelib_backend_refuses_flask_caching(name):
    caching, flask = pytest.importorskip("flask_caching"), pytest.importorskip("flask")
    settings = {"CACHE_TYPE": "dsm_native.cachelib.Cache", "CACHE_OPTIONS": {"cluster": name}}
    with pytest.raises(dsm.UsageError, match=r'CACHE_TYPE = "dsm_native\.flask\.Cache"'):
        caching.Cache(flask.Flask(__name__), config=settings)


def test_flask_caching_loads_the_backend_by_name(name):
    caching, flask = pytest.importorskip("flask_caching"), pytest.importorskip("flask")
    app = flask.Flask(__name__)
    settings = {
        "CACHE_TYPE": "dsm_native.flask.Cache",
        "CACHE_OPTIONS": {"cluster": name, "linger": 0},
    }
    app.get("/")(caching.Cache(app, config=settings).cached(60)(lambda: str(os.getpid())))
    with dsm.open(name):
        pages = []
        for _ in range(2):
            with Child(lambda send: send(app.test_client().get("/").text)) as child:
                pages.append((child.receive(), str(child.pid)))
    assert pages[0][0] == pages[1][0] == pages[0][1]
