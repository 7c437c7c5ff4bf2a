"""Reads stored pickles that name this package's classes and functions as earlier releases did.

Every reader of a pickle that outlives its release goes through `loads` or `Unpickler`. The tables
serve the releases up to 0.8.0. Later pickles name `_stored.py` or a public class, which needs an
entry only if the package root does not export it.
"""

from __future__ import annotations

import _pickle  # `pickle` exports the same objects, but is slow to import
import contextlib
import io
from collections.abc import Callable
from importlib import import_module
from types import ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

PACKAGE = "dsm_native"
# The modules and folders that have moved, and today's. Both are relative to the package.
MOVED = {
    "tasks.memory_limit": "_base.workers.memory_limit",
    "tasks.settings": "_base.workers.task_settings",
    "arrays.anonymous": "_values.arrays.anonymous",
    "arrays.arrow_views": "_values.arrays.arrow_views",
    "arrays.conversion": "_values.arrays.conversion",
    "arrays.file_server": "_values.arrays.file_server",
    "arrays.geometry": "_values.arrays.geometry",
    "arrays.memory_files": "_values.arrays.memory_files",
    "arrays.references": "_values.arrays.references",
    "arrays.sent_copies": "_values.arrays.sent_copies",
    "arrays.shared_views": "_values.arrays.shared_views",
    "arrays.subclasses": "_values.arrays.subclasses",
    "_frozen": "_values.frozen",
    "attached": "_store.attached",
    "regions": "_store.regions",
    "arrays": "_store.arrays",
    "sync": "_store.sync",
    "checkpoints": "_store.checkpoints",
    "health": "_store.health",
    "cache": "_store.cache",
    "shipping": "_tasks.shipping",
    "nodes": "_tasks.nodes",
    "tasks": "_tasks.scheduling",
    "residents": "_tasks.residents",
    "etcd": "_etcd",
    "cluster": "_cluster",
    "pools": "_cluster.pools",
    "managed": "_managers",
    "mp.executor": "mp._executor",
    "mp.manager": "mp._manager",
    "mp.report": "mp._report",
    "scale.executor": "scale._executor",
    "scale.pool": "scale._pool",
}
# The stored module and name, and today's name in `_stored.py`.
RENAMED_FUNCTIONS = {
    "cluster.opening:_arrive": "_reattach_opened",
    "managed.proxy:_arrive": "_reattach_proxy",
    "objects.sessions:_arrive": "_reattach_session",
    "regions.sessions:_arrive": "_reattach_session",
    "sync:made_again": "reattach_object",
}
RENAMED_CLASSES = {
    "AgreedRegion": "ConsensusRegion",
    "AgreedTransaction": "ConsensusTransaction",
    "AgreementStatus": "ConsensusStatus",
    "PassedMessage": "TracedMessage",
}


class Unpickler(_pickle.Unpickler):
    """Finds the objects of this package under their stored names."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("_pickle", "loads"):  # a nested pickle is as old as this one
            return loads
        if (module, name) == ("cloudpickle.cloudpickle", "subimport"):
            return _import_stored_module
        package, _, path = module.partition(".")
        if package != PACKAGE:
            return super().find_class(module, name)
        if renamed := RENAMED_FUNCTIONS.get(f"{path}:{name}"):
            return super().find_class(f"{PACKAGE}._stored", renamed)
        try:
            return super().find_class(_locate(path) or module, name)
        except (ModuleNotFoundError, AttributeError):
            for home in f"{PACKAGE}._stored", PACKAGE:
                with contextlib.suppress(AttributeError):
                    return super().find_class(home, RENAMED_CLASSES.get(name, name))
            raise


def _import_stored_module(name: str) -> ModuleType:
    """Import a module for cloudpickle. An empty one replaces a former module of this package.

    A function's pickle imports each submodule whose name occurs in its code. So one that calls
    `dsm.current().cache(...)` imports the package's former module `cache`, and never uses it.
    """
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        if not (name.startswith(f"{PACKAGE}.") and lacks_own_name(error)):
            raise
    return ModuleType(name)


def _locate(path: str) -> str | None:
    """Return today's name of a module that has moved, by itself or with its folder."""
    folder, dot, rest = path.partition(".")
    if path in MOVED:
        return f"{PACKAGE}.{MOVED[path]}"
    return f"{PACKAGE}.{MOVED[folder]}{dot}{rest}" if folder in MOVED else None


def loads(data: Any, *, buffers: Any = None) -> Any:
    """Unpickle stored data. Only a pickle with a former name takes a second, slower attempt."""
    try:
        return _pickle.loads(data, buffers=buffers)
    except (ModuleNotFoundError, AttributeError) as error:
        if not lacks_own_name(error):
            raise
    return Unpickler(io.BytesIO(data), buffers=buffers).load()


def lacks_own_name(error: Exception) -> bool:
    """Return whether an error of unpickling names a module of this package."""
    return f"'{PACKAGE}" in str(error)


def rename_fields(**renamed: str) -> Callable[[Any, dict[str, Any]], None]:
    """Return a `__setstate__` that takes each keyword as the stored name of the given field."""

    def set_state(self: Any, state: dict[str, Any]) -> None:
        vars(self).update({renamed.get(name, name): value for name, value in state.items()})

    return set_state
