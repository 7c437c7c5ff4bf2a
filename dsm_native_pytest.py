"""The pytest plugin of dsm_native: the `dsm_cluster` fixture for kill-recovery tests.

pytest loads this module in every project of the environment. So it lives outside the package, and
it imports dsm_native only when a test uses the fixture.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from dsm_native import Cluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "dsm_cluster(**settings): arguments of dsm_native.Cluster for the fixture"
    )


@pytest.fixture
def dsm_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new cluster of three nodes with `faults=True`, which is closed after the test.

    The test fails if it leaves child processes, attached processes or segments behind. To change
    the arguments of `Cluster`, use `@pytest.mark.dsm_cluster(nodes=2, ...)`, or parametrize the
    fixture indirectly with dicts.
    """
    from dsm_native import Cluster
    from dsm_native._cluster.leaks import LeakCheck

    settings = {"nodes": 3, "faults": True}
    for marker in reversed(list(request.node.iter_markers("dsm_cluster"))):
        if marker.args:
            pytest.fail("the dsm_cluster marker takes keyword arguments only", pytrace=False)
        settings |= marker.kwargs
    settings |= getattr(request, "param", {})
    # pytest-xdist sets the variable in its workers, and a pytest that they start inherits it.
    check = LeakCheck(parallel="PYTEST_XDIST_WORKER" in os.environ)
    cluster = Cluster(**settings)  # type: ignore[arg-type]
    try:
        yield cluster
    finally:
        leaks = check.close_and_report(cluster)
    if leaks:
        pytest.fail("the test left behind:\n  " + "\n  ".join(leaks), pytrace=False)
