"""Clusters with fault injection, each shared by the tests of a module."""

from __future__ import annotations

import pytest
from members import LONG_TIMEOUTS
from processes import fresh_name

import dsm_native as dsm


@pytest.fixture(scope="module")
def faulty():
    """Three nodes with few stripes."""
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def linked():
    """Three nodes that stay members while a test cuts their links."""
    with dsm.Cluster(nodes=3, name=fresh_name(), faults=True, detection=LONG_TIMEOUTS) as cluster:
        yield cluster
