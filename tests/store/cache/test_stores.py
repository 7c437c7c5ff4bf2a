"""The SQLite store: foreign tables, unusual strings and bulk operations."""

from __future__ import annotations

import contextlib
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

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


def test_table_in_another_case_is_refused_and_the_first_stays_reachable(tmp_path):
    SQLite(tmp_path / "app.db", "T")["key"] = 1
    with pytest.raises(dsm.UsageError, match="pass 'T' to use its rows"):
        SQLite(tmp_path / "app.db", "t").clear()
    for table in "Ä", "ä":  # SQLite distinguishes these
        SQLite(tmp_path / "app.db", table)[table] = 1
    assert [list(SQLite(tmp_path / "app.db", table)) for table in "TÄä"] == [["key"], ["Ä"], ["ä"]]


def test_loser_of_a_race_for_a_name_in_two_cases_is_refused(tmp_path, monkeypatch):
    def create_other(_database, _timeout):
        monkeypatch.undo()
        SQLite(tmp_path / "app.db", "T")["key"] = 1

    monkeypatch.setattr("dsm_native.stores.Database.adopt_file", create_other)
    with pytest.raises(dsm.UsageError, match="ignores the case"):
        len(SQLite(tmp_path / "app.db", "t"))


def test_popitem_returns_each_pair_to_one_caller(tmp_path):
    def drain(_thread):
        pairs = []
        with contextlib.suppress(KeyError):
            while True:
                pairs.append(store.popitem())
        return pairs

    items = dict(enumerate([None, 0.5, "a\0b", b"", [1], float("inf")] * 10))
    (store := SQLite(tmp_path / "app.db", timeout=60)).update(items)
    with ThreadPoolExecutor(3) as threads:
        popped = [pair for pairs in threads.map(drain, range(3)) for pair in pairs]
    assert (dict(popped), len(popped)) == (items, len(items))


def test_popitem_retains_a_row_that_it_cannot_unpickle(tmp_path, monkeypatch):
    (store := SQLite(tmp_path / "app.db"))["key"] = [1]
    monkeypatch.setattr("dsm_native.stores.stored_names.loads", mock.Mock(side_effect=ImportError))
    with pytest.raises(ImportError):
        store.popitem()
    assert "key" in store


def test_bulk_operations_are_linear(tmp_path, monkeypatch):
    def connect(path, **options):
        connection = sqlite3.Connection(path, **options)
        connection.set_progress_handler(lambda: counted.append(1), 1)
        return connection

    def steps(count, operation):
        store.clear()
        store.update({number: [number] for number in range(count)})
        counted.clear()
        operation(store)
        return len(counted)

    def drain(store):
        while store:
            key, value = store.popitem()
            assert value == [key]

    monkeypatch.setattr(sqlite3, "connect", connect)
    store, counted = SQLite(tmp_path / "app.db"), []
    for operation in (SQLite.clear, drain, lambda store: [*store.values()]):
        assert 0 < steps(200, operation) <= 5 * steps(50, operation)
