"""The only way for a lower layer to use something that is defined above it.

The package root registers a loader for each hook. A loader runs at the hook's first use, so a
process imports only the modules that it needs.
"""

from __future__ import annotations

from collections.abc import Callable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Literal, TypeAlias

    Hook: TypeAlias = Literal[
        "attach",  # dsm_native.attach
        "open",  # dsm_native.open
        "publish_main_names",  # publishes definitions of `__main__` to the nodes
        "frozen_images",  # the module that stores the bytes of frozen containers
        "frozen_pickles",  # the module that loads the pickles of frozen files
        "sessions",  # the module that registers the handovers of locks and queues
        "key locks",  # the module that defines `KeyLock`
        "message_class",  # the type of the messages that a user's protocol receives
        "ensure_guard",  # starts the process that ends an abandoned cluster
        "start_standby",  # starts the process that saves a write-back cache after a kill
        "saved caches",  # the module that describes caches for a checkpoint
        "sent tensors",  # reduces a tensor within an item of a queue or the result of a pool
        "saved tasks",  # the module that carries detached tasks through a restart
    ]

_loaders: dict[Hook, Callable[[], Any]] = {}
_loaded: dict[Hook, Any] = {}


def register(hook: Hook, loader: Callable[[], Any]) -> None:
    """Set the function that returns the hook's object."""
    _loaders[hook] = loader


def resolve(hook: Hook) -> Any:
    """Return the hook's object, loading it if necessary."""
    if hook not in _loaded:
        _loaded[hook] = _loaders[hook]()
    return _loaded[hook]
