"""Fixtures for the tests of synchronization primitives."""

from __future__ import annotations

import pytest
from corners import Corner


@pytest.fixture
def corner(shared):
    return Corner(shared)
