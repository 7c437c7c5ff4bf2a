"""Former module paths, and where their contents are now. Paths omit the `dsm_native.` prefix.

When you move or rename a released module, add it to `MODULES`. When you move a name out of a
module that stays, add it to `MOVED` and give that module `__getattr__ = forward(__name__)`.
"""

from __future__ import annotations

import sys
from importlib import import_module

from dsm_native._typing import Any, Deferred

# Former packages, and the packages that replace them.
PACKAGES = {"objects": "regions", "backends": "etcd"}

# Former modules, and the modules that hold their contents. Public names are also found in the
# package root, so an empty string is enough for a module whose internals no longer exist.
MODULES = {
    # Release 7b70fde
    "array_blocks": "arrays.blocks",
    "array_geometry": "arrays.geometry",
    "atomics": "sync.atomics",
    "backlog": "tasks.backlog",
    "barriers": "sync.barriers",
    "callbacks": "tasks.callbacks",
    "checking": "health.checking",
    "checkpoint": "checkpoints.checkpoint",
    "checkpoint_arrays": "checkpoints.arrays",
    "checkpoint_chain": "checkpoints.chain",
    "checkpoint_directory": "checkpoints.directory",
    "checkpoint_file": "checkpoints.file",
    "checkpoint_frames": "checkpoints.frames",
    "checkpoint_timer": "checkpoints.timer",
    "contents": "cluster.data",
    "demo": "cli.demo",
    "detection": "health.detection",
    "elastic": "cluster.elastic",
    "executor": "tasks.executor",
    "failures": "health.failures",
    "filling": "checkpoints.filling",
    "functions": "shipping.functions",
    "injection": "health.injection",
    "key_lock": "regions.key_lock",
    "key_wait": "regions.key_wait",
    "leadership": "",
    "losses": "nodes.task_errors",
    "membership": "cluster.nodes",
    "named": "cluster.named",
    "nesting": "tasks.nesting",
    "outcomes": "tasks.outcomes",
    "parcels": "tasks.payloads",
    "placement": "tasks.affinity",
    "queues": "sync.queues",
    "recovery": "health.losses",
    "region": "regions.region",
    "reports": "health.reports",
    "requester": "",
    "restore": "cluster.restore",
    "restore_arrays": "checkpoints.restore_arrays",
    "safekeeping": "cluster.maintenance",
    "saved": "checkpoints.saved",
    "scheduler": "tasks.scheduler",
    "subscription": "health.subscription",
    "sweep": "_base.stale_segments",
    "top": "cli.top",
    "transaction": "regions.transaction",
    "upkeep": "nodes.supervisor",
    "waiting": "sync.waiting",
    "workers": "nodes.workers",
    # Release 77410fc
    "chance": "_base.entropy",
    "managed.objects": "managed.manager",
    "progress": "_base.progress",
    "renamed": "_base.aliases.names",
    "settings": "_base.validation",
    "stale_segments": "_base.stale_segments",
    "threads": "_base.threads",
    "backends.application": "etcd.application",
    "backends.follower": "etcd.follower",
    "backends.gateway": "etcd.gateway",
    "backends.keyspace": "etcd.keyspace",
    "backends.leases": "etcd.leases",
    "backends.lock": "etcd.lock",
    "backends.near": "etcd.near",
    "backends.reader": "etcd.reader",
    "backends.region": "etcd.region",
    "backends.transaction": "etcd.transaction",
    "objects.agreed": "regions.consensus",
    "objects.agreed_transaction": "regions.consensus_transaction",
    "objects.clock": "regions.clock",
    "objects.group_commit": "regions.group_commit",
    "objects.hidden": "regions.hidden",
    "objects.holders": "regions.holders",
    "objects.key_lock": "regions.key_lock",
    "objects.key_wait": "regions.key_wait",
    "objects.kinds": "regions.kinds",
    "objects.region": "regions.region",
    "objects.replicated": "regions.replicated",
    "objects.sessions": "regions.sessions",
    "objects.shared_wait": "_base.awaiting",
    "regions.shared_wait": "_base.awaiting",
    "objects.stamped_wait": "regions.timestamp_wait",
    "objects.trace": "regions.trace",
    "objects.transaction": "regions.transaction",
    "cache.news": "",
    # Release ee7526e2
    "_native.exits": "_native.upstream",
    "chaos.injuries": "chaos.injectors",
    "health.figures": "health.stats",
    "nodes.ended": "nodes.task_errors",
    "nodes.import_guard": "shipping.import_guard",
    "nodes.script": "shipping.script",
    "nodes.top_level": "shipping.top_level",
    "regions.agreed": "regions.consensus",
    "regions.agreed_transaction": "regions.consensus_transaction",
    "regions.stamped_wait": "regions.timestamp_wait",
    "tasks.definitions": "shipping.definitions",
    "tasks.functions": "shipping.functions",
    "tasks.inheritance": "shipping.inheritance",
    "tasks.libraries": "shipping.libraries",
    "tasks.namespaces": "shipping.namespaces",
    "tasks.pickling": "shipping.pickling",
    "tasks.script_globals": "shipping.script_globals",
    # Release cc5b712b
    "managed.fork_hazards": "pools.fork_hazards",
    "managed.forking": "pools.forking",
    "managed.logs": "pools.logs",
    "managed.mapping": "pools.mapping",
    "managed.pool": "pools.pool",
    "managed.results": "pools.results",
    "managed.workers": "pools.workers",
}

# Releases up to ee7526e2 had all bindings directly in `_native`. Pickles name some of them.
_BINDINGS = {
    "cluster": "check fork_holds handle members nodes ring",
    "values": "codec dtypes keys pickles record_codec view",
    "regions": "mirror reader region series transaction",
    "caches": "cache",
    "replication": "anti_entropy custom groups replica replica_reader vector_clock",
    "arrays": "array array_directory array_notifier pages",
    "primitives": "atomics lock queue rendezvous sync",
    "tasks": "completion mailbox payload worker_channel worker_endpoint",
    "checkpoints": "checkpoint frames reload",
    "testing": "detector paxos raft replicas two_phase",
}
MODULES |= {
    f"_native.{name}": f"_native.{package}.{name}"
    for package, names in _BINDINGS.items()
    for name in names.split()
}

# Single names that have left a module: "module:name" -> "module:name". An empty module is the root.
MOVED = {
    "arrays:Array": ":Array",
    "arrays:Tile": ":Tile",
    "cluster:current": ":current",
    "sync:Condition": ":Condition",
    "sync:Event": ":Event",
    "sync:Holder": ":Holder",
    "sync:Lock": ":Lock",
    "sync:Semaphore": ":Semaphore",
    "sync:made_again": "attached:reattach_object",
}


def _load(short: str) -> Any:
    return import_module(f"dsm_native.{short}".rstrip("."))


def resolve(module: str, name: str, classes: dict[str, str]) -> Any:
    """Return the object that a release offered as `module.name`, or raise AttributeError."""
    short = module.removeprefix("dsm_native").lstrip(".")
    if f"{short}:{name}" in MOVED:
        target, _, attribute = MOVED[f"{short}:{name}"].partition(":")
        return getattr(_load(target), attribute)
    child = f"{short}.{name}".lstrip(".")
    if child in MODULES or child in PACKAGES:
        return _load(child)
    if short in MODULES and getattr(sys.modules[module].__spec__, "origin", None) is None:
        successor, name = _load(MODULES[short]), classes.get(name, name)
        if name == "__all__":
            return [each for each in dir(successor) if not each.startswith("_")]
        if hasattr(successor, name):
            found = getattr(successor, name)
            return eval(found) if isinstance(found, Deferred) else found
        if name in _load("").__all__:
            return getattr(_load(""), name)
    if short in PACKAGES and name == "__all__":
        return []
    raise AttributeError(f"module {module!r} has no attribute {name!r}")
