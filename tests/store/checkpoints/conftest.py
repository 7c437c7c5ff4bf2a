"""Fixtures for the tests of checkpoints."""

from __future__ import annotations

import pytest


@pytest.fixture
def path(tmp_path):
    """A checkpoint directory that does not exist yet."""
    return str(tmp_path / "checkpoints")
