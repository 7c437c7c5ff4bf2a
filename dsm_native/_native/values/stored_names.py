"""Reads stored pickles that name this package's classes and functions as earlier releases did.

Every reader of a pickle that outlives its release goes through `loads` or `Unpickler`. A public
class may move freely, because it is also found by its name in the package root. Any other name that
a stored pickle holds needs an entry in `MOVED` when it moves.
"""

from __future__ import annotations

import _pickle  # `pickle` exports the same objects, but is slow to import
import io
from collections.abc import Callable
from typing import Any

PACKAGE = "dsm_native"
# The stored module and name, and the current ones. Both modules are relative to the package.
MOVED = {
    "backends.application:_region_again": "etcd.application:_region_again",
    "backends.application:arrive": "etcd.application:arrive",
    "cluster:reattach": "attached:reattach",
    "cluster:reattach_array": "attached:reattach_array",
    "cluster:reattach_object": "attached:reattach_object",
    "cluster:reattach_region": "attached:reattach_region",
    "managed.pool:_same_pool": "pools.pool:_same_pool",
    "objects.sessions:_arrive": "regions.sessions:_arrive",
    "sync:made_again": "attached:reattach_object",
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
        package, _, path = module.partition(".")
        if package != PACKAGE:
            return super().find_class(module, name)
        if moved := MOVED.get(f"{path}:{name}"):
            path, name = moved.split(":")
            return super().find_class(f"{PACKAGE}.{path}", name)
        try:
            return super().find_class(module, name)
        except (ModuleNotFoundError, AttributeError):
            name = RENAMED_CLASSES.get(name, name)
            if not hasattr(__import__(PACKAGE), name.partition(".")[0]):
                raise
            return super().find_class(PACKAGE, name)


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
