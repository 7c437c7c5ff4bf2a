"""Options and fixtures for the tests of the protocol cores."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-scenarios",
        action="store_true",
        help="write what scenarios print now into their files; read the difference as a change",
    )
