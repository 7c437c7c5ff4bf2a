"""The storage and strategy tests of `limits`, from its sources, on our storage."""

from __future__ import annotations

import importlib
import sys
from types import SimpleNamespace
from unittest import mock

import ours
import pytest

pytest.importorskip("limits")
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

URI = f"dsm://{ours.OPENED}"


@pytest.fixture(autouse=True)
def _empty():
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
