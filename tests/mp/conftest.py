"""Fixtures for the tests of `dsm_native.mp`."""

from __future__ import annotations

import pytest

from dsm_native import mp


@pytest.fixture
def pool():
    """Two forked workers for one test."""
    with mp.get_context("fork").Pool(2) as opened:
        yield opened
