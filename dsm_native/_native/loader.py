"""Imports the bindings from `_library`, the one shared object that holds them and the core.

Each binding is still a module of its own, and is initialized at its first import. The library
exports `PyInit_<last part of the name>`, so those parts must be distinct. setup.py compares the
table below with the sources, and therefore this file imports nothing from the package.
"""

import os
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec, PathFinder

_BINDINGS = {
    "": "_cyutility _library data_limit faults forks huge_pages polling stack_report stalls "
    "waiting",
    "arrays.": "array array_directory array_notifier files pages",
    "caches.": "cache",
    "checkpoints.": "checkpoint frames reload",
    "cluster.": "budget census check handle members nodes ring",
    "frozen.": "data_hash frozen",
    "hashtable.": "hash_table",
    "managers.": "entries",
    "mp.": "blocks call_queue fifo pipe spool",
    "primitives.": "atomics channel listener lock queue rendezvous sync sync_limit turns",
    "regions.": "key_lock mirror reader region series transaction",
    "replication.": "anti_entropy custom groups replica replica_reader vector_clock",
    "sqlite.": "connections",
    "tasks.": "actor_calls call_meter completion item_pickles lending mailbox object_graph payload "
    "sigterm task_lock watch worker_channel worker_endpoint",
    "testing.": "detector paxos raft replicas two_phase",
    "values.": "codec hold messages pickles record_codec view",
}
MODULES = frozenset(
    f"dsm_native._native.{package}{name}"
    for package, names in _BINDINGS.items()
    for name in names.split()
)
_PATHS = [f"{os.path.dirname(__file__)}/_library{suffix}" for suffix in EXTENSION_SUFFIXES]
LIBRARY = next(filter(os.path.exists, _PATHS), _PATHS[0])


def find_binding(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the spec of a binding. A file of that name wins, so a fuzzer can replace a module."""
    if name not in MODULES or PathFinder.find_spec(name, path):
        return None
    spec = ModuleSpec(name, ExtensionFileLoader(name, LIBRARY), origin=LIBRARY)
    spec.has_location = True
    return spec
