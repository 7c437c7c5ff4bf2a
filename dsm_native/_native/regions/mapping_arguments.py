"""Arguments that every kind of region, cache and transaction interprets in the same way."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dsm_native._native.parsing import as_integer

_STORED_ITERATORS = frozenset(
    type(iter(source)) for source in ([0], (0,), range(1), {0: 0}, {0: 0}.values(), {0: 0}.items())
)


def plain_amount(amount: Any) -> Any:
    """Return the int for an integer of any type, such as NumPy's, and anything else unchanged."""
    number = as_integer(amount)
    return amount if number is None else number


def iterate_pairs(items: Any) -> Iterable[tuple[Any, Any]]:
    """Return the (key, value) pairs of anything that `dict.update` accepts, without reading ahead.

    The caller must serialize each value before it takes the next pair, because the source may
    reuse the object. A dict is copied, because other threads may change it.
    """
    if issubclass(type(items), dict):  # `isinstance` also accepts a frozen dict
        return list(items.items())
    if hasattr(items, "items"):
        items = items.items()
    elif hasattr(items, "keys"):
        return ((key, items[key]) for key in items.keys())  # noqa: SIM118
    pairs: Iterable[tuple[Any, Any]] = items
    return pairs


def may_read_ahead(iterator: Any) -> bool:
    """Return whether an iterator yields only objects that exist already, and runs no user code."""
    if type(iterator) is zip:
        return all(map(may_read_ahead, iterator.__reduce__()[1]))
    if type(iterator) is enumerate:
        return may_read_ahead(iterator.__reduce__()[1][0])
    return type(iterator) in _STORED_ITERATORS


def count_stored(items: Any) -> int:
    """Return the number of items, or 0 if only the program's own code could tell."""
    kind = type(items)
    if kind is zip:
        return min(map(count_stored, items.__reduce__()[1]), default=0)
    if kind is enumerate:
        return count_stored(items.__reduce__()[1][0])
    if kind in _STORED_ITERATORS:
        return int(items.__length_hint__())
    return len(items) if kind is tuple or kind is type({}.items()) else 0
