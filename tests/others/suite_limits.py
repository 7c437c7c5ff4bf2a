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
from dsm_native.cluster.adapters import open_cache_of  # noqa: E402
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


class Clock:
    """Replaces the module `time`, and sets the clocks by which the entries of caches expire.

    The tests allow as little as 10 ms between two statements, and `limits` repeats those that fail.
    This clock advances only when it is used, so the load of the machine changes no result.
    """

    TICK_S = 1e-5

    def __init__(self):
        self.now = 1_700_000_000.25
        self._caches = []
        # The caches run ahead, so that no handle with the real clock deletes their entries.
        self._offset = time.monotonic() + 3600 - self.now

    def time(self):
        self.sleep(self.TICK_S)
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        for cache in self._caches:
            cache._shift = time.monotonic() - (self.now + self._offset)

    def open_cache(self, *arguments):
        self._caches.append(open_cache_of(*arguments))
        self.sleep(0)
        return self._caches[-1]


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
