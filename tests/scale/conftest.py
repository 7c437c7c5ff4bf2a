"""Runs these tests with Dask as the engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from dask_hosts import Hosts, dask_hosts


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with dask_hosts() as started:
        yield started
