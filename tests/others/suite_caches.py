"""The cache tests of cachelib, cachetools, dogpile.cache and zict, partly from their sources."""

from __future__ import annotations

import importlib
import unittest
from types import SimpleNamespace
from unittest import mock

import ours
import pytest

import dsm_native as dsm
from dsm_native._cluster.adapters import open_cache_of
from dsm_native.cachelib import Cache

fixtures = pytest.importorskip("dogpile.testing.fixtures")
zict_tests = pytest.importorskip("zict.tests.utils_test")
pytest.importorskip("dogpile.cache").register_backend("dsm_native", "dsm_native.dogpile", "Backend")
cachelib_tests = ours.sources("cachelib", "common", "has", "clear")
cachetools_tests = vars(ours.sources("cachetools", "__init__"))["__init__"]


class TestCachelib(cachelib_tests.common.CommonTests, cachelib_tests.has.HasTests,
                   cachelib_tests.clear.ClearTests):  # fmt: skip
    @staticmethod
    def cache_factory(**options):
        cache = Cache(ours.OPENED, key_prefix="", **options)
        cache.clear()
        return cache


class TestDogpileBackend(fixtures._GenericBackendTestSuite):
    backend = "dsm_native"
    config_args = {"arguments": {"cluster": ours.OPENED}}

    def test_region_expire(self, monkeypatch):
        """Their clock advances only when the test sleeps."""
        steps = [1_700_000_000.0]
        clock = SimpleNamespace(time=lambda: sum(steps), sleep=steps.append)
        for module in (fixtures.__name__, "dogpile.cache.region", "dogpile.lock"):
            monkeypatch.setattr(importlib.import_module(module), "time", clock)
        super().test_region_expire()


class TestDogpileMutex(fixtures._GenericMutexTestSuite):
    backend = "dsm_native"
    config_args = {"arguments": {"cluster": ours.OPENED}}


class TestDogpileSerializer(fixtures._GenericSerializerTestSuite, TestDogpileBackend):
    pass


class CachetoolsTest(unittest.TestCase, cachetools_tests.CacheTestMixin):
    test_iter_update = None  # it expects insertion order, which our cache does not promise
    test_pickle = None  # it expects a copy, but our cache unpickles as another handle

    def setUp(self):
        for name in ("maxsize", "currsize"):
            told = property(lambda cache, name=name: getattr(cache.cache_info(), name))
            self.enterContext(mock.patch.object(dsm.Cache, name, told, create=True))

    @staticmethod
    def Cache(maxsize, **settings):  # noqa: N802
        return ours.cluster.cache(ours.name(), maxsize=maxsize, **settings)


class TestZict:
    @pytest.fixture
    def cache(self):
        cache = open_cache_of(ours.OPENED, "zict", {})
        cache.clear()
        return cache

    def test_mapping(self, cache):
        zict_tests.check_mapping(cache)

    def test_different_keys(self, cache):
        zict_tests.check_different_keys_threadsafe(cache)

    def test_same_key(self, cache):
        zict_tests.check_same_key_threadsafe(cache)
