"""Public objects show only documented names, so that an editor completes only the API.

A name counts as documented if docs/api.md or the class's `Attributes` section lists it, or a base
class from the standard library defines it. Give every other attribute a leading underscore.
"""

from __future__ import annotations

import contextlib
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import dsm_native as dsm

HERE = Path(__file__).parent
API = HERE.parents[1] / "docs" / "api.md"
EVERY_MEMBER = "*"
# The reference describes these in prose, or by the standard class that they come from.
COMMON = {"name", "allow_pickle", "consistency", "replication_factor"}
DESCRIBED = {
    "Transaction": "add delete get pop put setdefault update",
    "Pool": "apply apply_async imap imap_unordered map map_async starmap starmap_async",
}


def documented_members() -> dict[str, set[str]]:
    """Return the documented attribute names by class name."""
    members: dict[str, set[str]] = defaultdict(set)
    text = API.read_text()
    for owner, name in re.findall(r"auto(?:method|property|attribute):: \S*\.(\w+)\.(\w+)", text):
        members[owner].add(name)
    for owner, names in re.findall(r"autoclass:: \S*\.(\w+).*\n +:members:(.*(?:\n +\w.*)*)", text):
        members[owner].update(re.findall(r"\w+", names) or [EVERY_MEMBER])
    return members


def undocumented(value: object, label: str, members: dict[str, set[str]]) -> list[str]:
    """Return the names that `dir(value)` shows although they are not part of the API."""
    allowed = COMMON | members[label]
    for kind, names in DESCRIBED.items():
        if kind in type(value).__name__:
            allowed.update(names.split())
    for base in type(value).__mro__:
        allowed |= members[base.__name__]
        allowed.update(re.findall(r"^ +(\w+): ", base.__doc__ or "", re.MULTILINE))
        if base.__module__.partition(".")[0] in sys.stdlib_module_names:
            allowed.update(dir(base))
    names = [name for name in dir(value) if not name.startswith("_") and name not in allowed]
    if EVERY_MEMBER in allowed:  # Sphinx then lists the members that have a docstring
        names = [name for name in names if not inspect.getdoc(vars(type(value)).get(name))]
    return names


def public_objects(stack: contextlib.ExitStack) -> Iterator[tuple[str, object]]:
    """Yield one object of each public type, with the name under which the reference lists it."""
    cluster = stack.enter_context(dsm.Cluster(nodes=1))
    yield "Cluster", cluster
    for name in ("faults", "links", "clock", "rebalancing", "ring"):
        yield f"Cluster.{name}", getattr(cluster, name)
    for name in ("executor", "session", "transaction", "lost"):
        yield f"Cluster.{name}()", getattr(cluster, name)()
    for name in ("cache", "lock", "event", "condition", "queue", "channel", "counter", "region"):
        yield "", getattr(cluster, name)(name)
    yield "", cluster.semaphore("semaphore", 1)
    yield "", cluster.barrier("barrier", 1)
    yield "", cluster.atomic("atomic")
    yield "", cluster.array("array", (2,), "int64")
    yield "Cluster.submit()", cluster.submit(int)
    yield "", cluster.default.lock("key")
    yield "", cluster.default.transaction()
    yield "", cluster.transaction().region(cluster.default)
    yield "", cluster.region("causal", consistency="causal")
    consensus = cluster.region("consensus", protocol="raft")
    yield "", consensus
    yield "", consensus.transaction()
    queue = cluster.queue("acknowledged", acknowledge=True)
    queue.put(1)
    delivery = queue.take()
    delivery.ack()
    yield "", delivery
    yield "", stack.enter_context(cluster.subscribe(lambda event: None))
    yield "Memoized", dsm.memoize("memoized", cluster=cluster)(public_objects)
    yield "", stack.enter_context(dsm.Pool(cluster=cluster))
    yield "", stack.enter_context(dsm.Manager(cluster=cluster))


def test_public_objects_have_no_undocumented_names():
    members = documented_members()
    with contextlib.ExitStack() as stack:
        found = {
            type(value).__name__: names
            for label, value in public_objects(stack)
            if (names := undocumented(value, label, members))
        }
    assert found == {}
