"""The frozen files that a release writes: frozen_files.py DIR.

Never change the contents that are written here; add new ones under a new name.
"""

from __future__ import annotations

import collections
import datetime as dt
import sys
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import numpy as np

import dsm_native as dsm

SOURCE = b"the source\n"


def create_table() -> dict[object, object]:
    return {
        "records": [{"id": n, "tags": ["é…", b"\0"], "set": {n, "a"}} for n in range(20)],
        "scalars": (None, True, -1, 2**70, 0.5, 1j, np.int16(3), np.complex64(2j)),
        "times": [dt.datetime(2024, 5, 6, tzinfo=dt.UTC), dt.time(7), np.datetime64("2024-05")],
        "counter": collections.Counter("mississippi"),
        dt.date(2024, 5, 6): dt.timedelta(3),
        UUID(int=7): Decimal("1.50"),
        (1, None): frozenset({2.5}),
    }


def create_graph() -> SimpleNamespace:
    edges = collections.defaultdict(list, {n: [n + 1] for n in range(600)})
    return SimpleNamespace(edges=edges, ratio=Fraction(1, 3), weights=np.eye(3, dtype="f4"))


def save(directory: Path) -> None:
    directory.mkdir()
    (source := directory / "source.txt").write_bytes(SOURCE)
    dsm.open_frozen(directory / "table.frozen", build=create_table, sources=[source], version="1")
    dsm.save_frozen(directory / "repeated.frozen", [np.zeros(8192), np.zeros(8192)])
    dsm.save_frozen(directory / "tuple.frozen", (np.eye(2, dtype=">i2", order="F"), ["a"], "b"))
    dsm.save_frozen(directory / "instances.frozen", [Fraction(1, 3)])
    dsm.save_frozen(directory / "subclass.frozen", np.ma.array([1, 2], mask=[False, True]))
    dsm.save_frozen(directory / "object.frozen", create_graph(), attributes=True)


def check(directory: Path) -> None:
    def open_file(name: str, **options: object):
        return dsm.open_frozen(directory / f"{name}.frozen", verify=True, **options)

    table, expected = (
        open_file("table", sources=[directory / "source.txt"], version="1"),
        create_table(),
    )
    assert [*table] == [*expected]
    assert {key: table[key] for key in expected} == expected  # by the stored hashes
    assert [array.tolist() for array in open_file("repeated")] == [[0] * 8192] * 2
    array, *others = open_file("tuple")
    assert (array.tolist(), array.dtype.str, others) == ([[1, 0], [0, 1]], ">i2", [["a"], "b"])
    assert open_file("instances", allow_pickle=True) == [Fraction(1, 3)]
    assert open_file("subclass", allow_pickle=True).tolist() == [1, None]
    graph, original = open_file("object", allow_pickle=True), create_graph()
    assert type(graph.edges) is dsm.FrozenDict
    assert (graph.edges, graph.edges[-1], graph.ratio) == (original.edges, [], original.ratio)
    assert graph.weights.tolist() == original.weights.tolist()


if __name__ == "__main__":
    save(Path(sys.argv[1]))
