"""Starts Ray on loopback, without usage reports or queries to cloud metadata addresses.

The benchmarks and tests/others/suite_ray.py import `ray` from here, because Ray reads its
environment variables when it is imported.
"""

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

os.environ.update(
    RAY_USAGE_STATS_ENABLED="0",
    RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # otherwise Ray uses the machine's external address
    RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO="0",
)

import ray  # noqa: E402


@contextlib.contextmanager
def without_api_server() -> Iterator[None]:
    """Omit the API server from the head node that the block starts.

    That server queries cloud metadata addresses, even without dashboard and usage statistics.
    """
    with mock.patch("ray._private.node.Node.start_api_server"):
        yield


def start_ray(**options: Any) -> Any:
    """Call `ray.init` for a new local instance, even if RAY_ADDRESS names another one."""
    with without_api_server():
        return ray.init(address="local", include_dashboard=False, logging_level="ERROR", **options)
