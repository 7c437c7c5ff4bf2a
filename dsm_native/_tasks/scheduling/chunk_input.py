"""Reads the input of an executor's map in chunks, whose items keep the values that they had.

A chunk is read completely before it is pickled. A generator may meanwhile refill an object that it
has yielded, so small items are recorded as they are read.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from typing import Any

from dsm_native._native.tasks.item_pickles import ItemPickler, load_with_table
from dsm_native._native.tasks.object_graph import read_recording
from dsm_native._tasks.scheduling.item_types import check_without_arrow
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object

_SEQUENCES = frozenset({list, tuple, range, repeat})


def are_stored(iterables: Iterable[Any]) -> bool:
    """Return whether reading the iterables runs no code of the program."""
    return _SEQUENCES.issuperset(map(type, iterables))


def has_sharing_chunk(iterables: tuple[Iterable[Any], ...], chunksize: int) -> bool:
    """Return whether two items of a chunk share a mutable object. Consumes no stored iterable."""
    repeated = gc.get_referents(*(one for one in iterables if type(one) is repeat))
    if any(map(is_mutable, repeated)):
        return True
    rows = zip(*(one for one in iterables if type(one) in (list, tuple)), strict=False)
    return any(map(share_mutable_object, iter(lambda: list(islice(rows, chunksize)), [])))


def preserve_items(items: Iterable[Any], chunksize: int) -> Iterator[Any]:
    """Return the items. One that changes while its chunk is read is replaced by its first value."""
    source, definitions = iter(items), list[Any]()

    def note_definitions(current: list[Any]) -> bytes:
        definitions[:] = current
        return b"local"

    dump = ItemPickler(note_definitions, check_without_arrow).dump

    def read_chunk() -> list[Any]:
        # The records end at the first large item.
        values, records = read_recording(islice(source, chunksize), dump)
        for index, old in records.items():
            # Equal values can have different pickles, so their copies are compared.
            if (new := dump(values[index])) != old:
                first = load_with_table(definitions, old)
                if new is None or dump(first) != dump(load_with_table(definitions, new)):
                    values[index] = first
        return values

    return chain.from_iterable(iter(read_chunk, []))
