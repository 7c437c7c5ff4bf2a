"""A pytest plugin that shuffles, saves and repeats the order of tests, and prints failures at once.

DSM_SHUFFLE=7 shuffles the files, and the tests within each file. Each process that runs tests saves
their order in build/orders. `python tests/orders.py FILE` repeats that order in one process, with
the run's arguments and variables, so it also imports the same modules.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import sys
import time
from pathlib import Path

import pytest
from _pytest.fixtures import reorder_items

ROOT = Path(__file__).resolve().parents[1]
# These define the cases.
VARIABLES = ("DSM_LONG", "DSM_ROTATION", "DSM_SAMPLED", "DSM_QUICK", "DSM_KILL_SEED")
# Removed, so that it does not apply to a pytest that a test starts.
REPEATED = os.environ.pop("DSM_REPEATED_ORDER", "")


def shuffle(items, seed):
    """Shuffle the items. Those that share a file or a fixture's parameter stay together."""
    chance, files = random.Random(seed), {}
    for item in items:
        files.setdefault(item.path, []).append(item)
    groups = chance.sample(list(files.values()), len(files))
    return reorder_items([item for group in groups for item in chance.sample(group, len(group))])


def select_saved(items, path):
    """Return the items that an order file lists, in its order."""
    by_id = {item.nodeid: item for item in items}
    saved = Path(path).read_text().splitlines()[1:]
    if missing := [nodeid for nodeid in saved if nodeid not in by_id]:
        raise pytest.UsageError(f"cannot repeat {path}: the test {missing[0]} no longer exists")
    return [by_id[nodeid] for nodeid in saved]


class Orders:
    """The hooks. With pytest-xdist, the workers save the orders and the controller prints."""

    def __init__(self, config):
        self.config, self.seed = config, os.environ.get("DSM_SHUFFLE", "")
        own = ROOT / f"build/orders/{time.strftime('%m%d-%H%M%S')}-{os.getpid()}"
        self.path = Path(getattr(config, "workerinput", {}).get("order_file", own))
        self.variables = {name: os.environ.get(name, "") for name in VARIABLES}
        self.is_saved = False

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["order_file"] = f"{self.path}-{node.gateway.id}"

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items):
        yield
        os.environ.pop("DSM_SHUFFLE", None)  # as for REPEATED; the controller retains it
        if REPEATED:
            items[:] = select_saved(items, REPEATED)
        elif self.seed:
            items[:] = shuffle(items, self.seed)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        with contextlib.suppress(OSError):  # the checkout may be read-only
            if not self.is_saved:
                self._start_file()
            with open(self.path, "a") as file:
                print(item.nodeid, file=file)
        return (yield)

    def _start_file(self):
        invocation = self.config.invocation_params
        run = {
            "directory": os.path.relpath(invocation.dir, ROOT),
            "arguments": [*map(str, invocation.args)],
            "variables": self.variables,
        }
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(run) + "\n")
        self.is_saved = True

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if not report.failed:
            return
        lines = [f"\nFAILED in {report.when}: {report.nodeid}", report.longreprtext]
        node = getattr(report, "node", None)
        path = Path(node.workerinput["order_file"]) if node else self.path
        if path.exists() and (ROOT / "Makefile").exists():  # a wheel's tests are temporary copies
            lines.append(f"To repeat this order: make repeat ORDER={path.relative_to(ROOT)}")
        self._print(*lines)

    def pytest_sessionstart(self):
        names = ["DSM_ROTATION"] * any(map(os.environ.get, ("DSM_SAMPLED", "DSM_QUICK")))
        names += ["DSM_SHUFFLE"] * bool(self.seed)
        if names and not self.config.option.collectonly:
            self._print(" ".join(f"{name}={os.environ[name]}" for name in names))

    def _print(self, *lines):
        terminal = self.config.pluginmanager.get_plugin("terminalreporter")
        if terminal is not None and not hasattr(self.config, "workerinput"):
            terminal.write_line("\n".join(lines))
            terminal.flush()


def repeat(path):
    """Replace this process with a pytest that runs the tests of an order file."""
    path = Path(path).resolve()
    run = json.loads(path.read_text().partition("\n")[0])
    variables = {name: value for name, value in os.environ.items() if name not in VARIABLES}
    variables |= {name: value for name, value in run["variables"].items() if value}
    variables |= {"DSM_REPEATED_ORDER": str(path), "DSM_SHARD": "1/1"}
    os.chdir(ROOT / run["directory"])
    command = [sys.executable, "-m", "pytest", *run["arguments"], "-n0", "--dist=no"]
    os.execve(sys.executable, command, variables)


if __name__ == "__main__":
    repeat(sys.argv[1])
