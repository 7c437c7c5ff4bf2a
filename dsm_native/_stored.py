"""The one module under which stored pickles name the package's internal functions and classes.

Their definitions may therefore move. Their names and arguments are part of the stored formats.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, TypeVar

Definition = TypeVar("Definition", bound=Callable[..., Any])

# The modules that define them, relative to the package. Each is imported at first use.
HOMES = {
    "_base.workers.memory_limit": "MemoryLimit",
    "_base.workers.task_settings": "TaskSettings",
    "_cluster.on_host": "_WithoutObjects",
    "_cluster.opening": "_reattach_opened",
    "_cluster.pools.pool": "_same_pool",
    "_etcd.application": "_region_again arrive",
    "_managers.dicts": "DictProxy",
    "_managers.lists": "ListProxy",
    "_managers.proxy": "_reattach_proxy",
    "_managers.sets": "SetProxy",
    "_managers.values": "ArrayProxy NamespaceProxy ValueProxy _same_array",
    "_store.attached": "reattach reattach_array reattach_object reattach_region",
    "_store.cache.cache": "reattach_cache",
    "_store.cache.guards": "OutdatedError UnkeyedError",
    "_store.cache.loading": "Request obtain_async",
    "_store.cache.memoize": "_identity _Place _Subject",
    "_store.cache.settings": "CacheSettings",
    "_store.regions.sessions": "_reattach_session",
    "_tasks.residents.actors": "_reattach_actor",
    "_tasks.scheduling.broadcasts": "load_local",
    "_tasks.scheduling.executor": "_reattach_object",
    "_tasks.scheduling.outcomes": "_rebuild_exception",
    "_tasks.shipping.deferred": "_create_forward_ref _return_argument",
    "_tasks.shipping.libraries": "_find_method _rebuild_tqdm_lock",
    "_tasks.shipping.namespaces": "_afresh function_among",
    "_tasks.shipping.pickling": "_cached _dispatching _property _set_up _set_up_enum _unpickled",
    "_tasks.shipping.symbols": (
        "_call_in_module _create_alias _create_bounded_parameter _fill_cell _resolve"
    ),
    "_tasks.shipping.text_files": "_receive_copy",
    "_values.arrays.subclasses": "rebuild_astropy_table set_attributes",
    "_values.frozen.path_references": "_Failure _MissingView load_image",
    "_values.tables.table": "load_hash_table",
}


def stably_named(definition: Definition) -> Definition:
    """Make pickles name a function or class as a member of this module. Also add it to `HOMES`."""
    definition.__module__ = __name__
    globals()[definition.__name__] = definition
    return definition


def __getattr__(name: str) -> Any:
    for module, names in HOMES.items():
        if name in names.split():
            return getattr(importlib.import_module(f"{__package__}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
