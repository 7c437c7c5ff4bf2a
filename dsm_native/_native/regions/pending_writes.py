"""Lets the generator of a `put_many` read the items that it has yielded.

Consensus regions and regions in etcd write many items together, so an item may still be pending
when the generator continues. Their reads call `complete_pending` first, unless `pending` is empty.
Only the thread that runs the generator is affected, and only when it reads that region.
"""

from __future__ import annotations

from _thread import get_ident
from collections.abc import Callable, Hashable, Iterator
from typing import Any

from dsm_native._native.regions.mapping_arguments import iterate_pairs, may_read_ahead

pending: dict[tuple[int, Hashable], Callable[[], None]] = {}  # by thread and region


def complete_pending(region: Hashable) -> None:
    """Complete the writes that this thread's `put_many` has pending in a region."""
    if complete := pending.pop((get_ident(), region), None):
        complete()


def watch_reads(items: Any, region: Hashable, complete: Callable[[], None]) -> Iterator[Any]:
    """Iterate over the pairs of `items`, and call `complete` if their source reads the region.

    An error of `complete` ends the iteration, even if the source catches it.
    """
    pairs = iter(iterate_pairs(items))
    return pairs if may_read_ahead(pairs) else _watch(pairs, region, complete)


def _watch(pairs: Iterator[Any], region: Hashable, complete: Callable[[], None]) -> Iterator[Any]:
    errors: list[BaseException] = []
    key, end = (get_ident(), region), object()

    def complete_and_record() -> None:
        try:
            complete()
        except BaseException as error:
            errors.append(error)
            raise

    while True:
        pending[key] = complete_and_record
        try:
            pair = next(pairs, end)
        finally:
            pending.pop(key, None)
        if errors:
            raise errors[0]
        if pair is end:
            return
        yield pair
