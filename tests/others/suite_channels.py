"""The tests of the in-memory layer of Django Channels, from its sources, on our layer.

Its source distribution has no tests, so clone its repository to build/others/channels-git first.
"""

from __future__ import annotations

import asyncio
import inspect
import runpy
import sys
from types import SimpleNamespace
from unittest import mock

import ours
import pytest

pytest.importorskip("channels")
from dsm_native.channels import ChannelLayer  # noqa: E402

found = sorted((ours.ROOT / "build/others").glob("channels-*/tests/test_inmemorychannel.py"))
if not found:
    pytest.skip("not run: no checkout of channels in build/others", allow_module_level=True)


class Layer(ChannelLayer):
    """An empty layer with the attribute of the in-memory layer that the tests inspect."""

    def __init__(self, **settings):
        super().__init__(ours.OPENED, prefix=str(next(ours._serial)), **settings)
        self._used = set()

    def _inbox(self, channel):
        self._used.add(channel)
        return super()._inbox(channel)

    @property
    def channels(self):
        """The channels that store a message."""
        spans = {name: self._inbox(name)._span() for name in self._used}
        return {name: span for name, span in spans.items() if span[0] <= span[1]}


# `asyncio` replaces two packages that the tests use.
with (
    mock.patch.dict(sys.modules, async_timeout=SimpleNamespace(timeout=asyncio.timeout)),
    mock.patch.object(pytest, "mark", SimpleNamespace(asyncio=lambda test: test)),
    mock.patch("channels.layers.InMemoryChannelLayer", Layer),
):
    TESTS = {name: one for name, one in runpy.run_path(found[-1]).items() if name[:5] == "test_"}


@pytest.mark.parametrize("name", TESTS)
def test_layer(name):
    test = TESTS[name]
    asyncio.run(test(*(Layer(capacity=3) for _ in inspect.signature(test).parameters)))
