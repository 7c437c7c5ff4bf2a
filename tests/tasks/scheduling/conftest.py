"""Fixtures for the tests of tasks."""

from __future__ import annotations

import pytest

import dsm_native as dsm


@pytest.fixture(scope="module")
def single():
    """A cluster with one node, shared by the tests of a module."""
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        yield cluster
