"""The SQLite store: foreign tables, unusual strings and bulk operations."""

from __future__ import annotations

import contextlib
import sqlite3

import pytest

import dsm_native as dsm
from dsm_native.stores import SQLite


@pytest.mark.parametrize(
    "shape",
    [
        "TABLE users (id INTEGER PRIMARY KEY, name TEXT, email TEXT)",
        "TABLE users (key, value, pickled INTEGER)",
        "TABLE users (key TEXT PRIMARY KEY, value TEXT, pickled INTEGER)",
        "TABLE users (key PRIMARY KEY, value, pickled INTEGER, owner)",
        "VIEW USERS AS SELECT 1 AS key, 2 AS value, 3 AS pickled",
    ],
)
def test_a_table_of_another_shape_is_refused_and_unchanged(tmp_path, shape):
    path = tmp_path / "app.db"
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute(f"CREATE {shape}")
    before, store = path.read_bytes(), SQLite(path, "users")
    for call in (lambda: store.update({7: 1}), lambda: store.__setitem__(7, 1), store.clear):
        with pytest.raises(dsm.UsageError, match="it has the columns"):
            call()
    assert path.read_bytes() == before


def test_strings_with_surrogates_are_stored(tmp_path):
    store = SQLite(tmp_path / "app.db")
    items = {"\udc80": "a\ud800", "\ud83d\ude00": 1, "\U0001f600": 2, ("\udc80", 1): 3}
    store.update(items)
    assert dict(store.items()) == {key: store[key] for key in store} == items


def test_bulk_operations_are_linear(tmp_path):
    def steps(count, operation):
        store, counted = SQLite(tmp_path / "app.db"), []
        store.clear()
        store.update({number: [number] for number in range(count)})
        store._idle[0].set_progress_handler(lambda: counted.append(1), 1)
        operation(store)
        return len(counted)

    def drain(store):
        while store:
            key, value = store.popitem()
            assert value == [key]

    for operation in (SQLite.clear, drain, lambda store: [*store.values()]):
        assert steps(200, operation) <= 5 * steps(50, operation)
