"""Keeps the hooks of a script's classes from changing the state of a `HostsPool` a second time.

A hook is a metaclass or `__init_subclass__`. The script has run it, so the globals and the class
attributes hold its effects already. A node must still run it, for its effects on imported modules.

A *prelude* is an ordinary pickle of the new classes with hooks, with its own copies of all that
they use. It is sent as a delivery without keys, or within an item. A node retains only the classes.
The pickle that follows gives them their attributes without creating them, and so runs no hook.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from dsm_native.scale.deliveries import Delivery, ListUsed, create_delivery, list_reachable
from dsm_native.scale.encoding import Needs
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale.node_state import (
    CLASS,
    Key,
    create_carried,
    find_class,
    name_class,
    register_class,
)
from dsm_native.scale.stored_values import ValueStore
from dsm_native.shipping.pickling import Finders


def list_hook_owners(kind: type) -> list[type]:
    """Return the classes whose code runs when this one is created."""
    bases = [base for base in kind.__mro__[1:-1] if "__init_subclass__" in vars(base)]
    return bases if type(kind) is type else [type(kind), *bases]


def key_of_class(kind: type) -> Key:
    """Return the key whose value is the class."""
    return name_class(kind), CLASS


def list_finders(classes: Iterable[type]) -> Finders:
    """Return the functions by which a pickle finds these classes instead of creating them."""
    return {kind: partial(_find, name_class(kind)) for kind in classes}


def _find(token: bytes, *_definition: object) -> type:
    return find_class(token)


def list_roots(start: list[Key], needed: set[Key], list_used: ListUsed) -> list[Key]:
    """Return the `needed` keys in the order in which a pickle of the whole call would meet them.

    That order decides what a hook sees if a base refers to its subclass, as through a registry.
    """
    roots, seen, waiting = [], set(), start[::-1]
    while waiting:
        if (key := waiting.pop()) not in seen:
            seen.add(key)
            if key in needed:
                roots.append(key)
            else:
                waiting += list_used(key)[::-1]
    return roots


def list_exposed(hooked: list[type], is_new: Callable[[Key], bool], used: ListUsed) -> set[Key]:
    """Return the retained keys that a hook can change in spite of the prelude.

    If a delivered class refers to its new subclass, the subclass is created before that class has
    got the prelude's attributes.
    """
    new, exposed = {*map(key_of_class, hooked)}, set[Key]()
    owners = {key_of_class(owner) for kind in hooked for owner in list_hook_owners(kind)}
    for owner in owners:
        if not is_new(owner) and new & (reached := list_reachable([owner], used)):
            exposed |= reached
    return {key for key in exposed if key[1] != CLASS and not is_new(key)}


def deliver_prelude(
    roots: list[object],
    new: list[type],
    known: dict[type, Delivery],
    needs: Needs,
    store: ValueStore,
) -> Delivery:
    """Pickle and store a prelude. `new` and `known` are the classes that `roots` refer to."""
    created = [Deferred(register_class, name_class(kind), kind) for kind in new]
    parts = needs.split((roots, created), PARCEL_BYTES_MIN, finders=list_finders(known))
    prelude = create_delivery(parts, needs, store)
    prelude.parents = [*{*known.values()}]
    for parent in prelude.parents:
        prelude.sources |= parent.sources
    return prelude


def carry_prelude(
    kind: type, known: Iterable[type], needs: Needs, store: ValueStore
) -> Callable[..., type]:
    """Store the prelude of a class that an item carries, and return the function that loads it."""
    parts = needs.split(((), [kind]), PARCEL_BYTES_MIN, finders=list_finders(known))
    return partial(create_carried, store.store(parts, needs))
