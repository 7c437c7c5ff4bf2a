"""Fixtures for the tests of `dsm.Manager`."""

from __future__ import annotations

import pytest

import dsm_native as dsm


@pytest.fixture
def manager(shared):
    return dsm.Manager(shared)
