"""The storage and strategy tests of `limits`, from its sources, on our storage."""

from __future__ import annotations

import importlib
import sys
import time
from types import SimpleNamespace
from unittest import mock

import ours
import pytest

pytest.importorskip("limits")
from limits import strategies  # noqa: E402

from dsm_native import limits as adapter  # noqa: E402
from dsm_native._cluster.adapters import open_cache_of  # noqa: E402
from dsm_native.limits import Storage  # noqa: E402

found = sorted((ours.ROOT / "build/others").glob("limits-*/tests"))
if not found:
    pytest.skip("not run: no sources of limits in build/others", allow_module_level=True)
# Their lazy fixtures start servers, which our parameters replace.
with (
    mock.patch.dict(sys.modules, pytest_lazy_fixtures=SimpleNamespace(lf=str)),
    mock.patch.object(sys, "path", [str(found[-1].parent), *sys.path]),
    mock.patch.object(pytest, "mark", mock.MagicMock()) as marks,
):
    marks.parametrize.return_value.side_effect = lambda test: test
    marks.flaky.side_effect = lambda test=lambda test: test, **_options: test
    storage_tests = importlib.import_module("tests.test_storage")
    strategy_tests = importlib.import_module("tests.test_strategy")
    utilities = importlib.import_module("tests.utils")

URI = f"dsm://{ours.OPENED}"
SCALE = 1000  # seconds of a cache's clock per second of the tests


class ScaledCache:
    """Converts the times of a cache, whose clock also runs between two uses of `Clock`."""

    def __init__(self, cache):
        self._cache = cache

    def __getattr__(self, name):
        return getattr(self._cache, name)

    def __len__(self):
        return len(self._cache)

    def add(self, *arguments, ttl):
        return self._cache.add(*arguments, ttl=ttl * SCALE)

    def put(self, *arguments, ttl, **options):
        return self._cache.put(*arguments, ttl=ttl * SCALE, **options)

    def _current(self, key):
        value, version, times = self._cache._current(key)
        return value, version, times and [one / SCALE for one in times]

    def _now(self):
        return self._cache._now() / SCALE


class Clock:
    """Replaces the module `time`, and sets the clocks by which the entries of caches expire.

    The tests allow as little as 10 ms between two statements, and `limits` repeats those that fail.
    This clock advances only when it is used, so the load of the machine changes no result.
    """

    TICK_S = 1e-5

    def __init__(self):
        self.now = self._start = 1_700_000_000.25
        self._caches = []
        # The caches run ahead, so that no handle with the real clock deletes their entries.
        self._offset = time.monotonic() + 3600

    def time(self):
        self.sleep(self.TICK_S)
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        for cache in self._caches:
            cache._shift = time.monotonic() - ((self.now - self._start) * SCALE + self._offset)

    def open_cache(self, *arguments):
        self._caches.append(open_cache_of(*arguments))
        self.sleep(0)
        return ScaledCache(self._caches[-1])


@pytest.fixture(autouse=True)
def _empty_storage_and_own_clock(monkeypatch):
    clock = Clock()
    for module in (adapter, strategies, storage_tests, strategy_tests, utilities):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(adapter, "open_cache_of", clock.open_cache)
    Storage(URI).reset()


@pytest.mark.parametrize(("uri", "args", "fixture"), [(URI, {}, None)], ids=["dsm"])
class OurStorage:
    pass


@pytest.mark.parametrize("expected_instance", [Storage])
class TestStorage(OurStorage, storage_tests.TestConcreteStorages):
    pass


class TestFixedWindow(OurStorage, strategy_tests.TestFixedWindow):
    pass


class TestMovingWindow(OurStorage, strategy_tests.TestMovingWindow):
    pass


class TestSlidingWindow(OurStorage, strategy_tests.TestSlidingWindow):
    pass
