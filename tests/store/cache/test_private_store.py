"""A backing store that exists only in the memory of one process loses no write."""

from __future__ import annotations

import collections
import pickle

import pytest
from children import Child

import dsm_native as dsm


class Database(dict):
    def __setitem__(self, key, value):
        """Stands for a write to something that all processes share."""


@pytest.mark.parametrize("write", ["through", "back"])
@pytest.mark.parametrize("kind", [dict, collections.OrderedDict, collections.UserDict])
def test_cache_with_a_dict_cannot_be_sent(shared, label, kind, write):
    cache = shared.cache(label, store=kind(), write=write)
    cache["ada"] = 1
    with pytest.raises(dsm.UsageError, match=f"{label!r}: its backing store is a dict"):
        pickle.dumps([cache])


@pytest.mark.parametrize("write", ["through", "back"])
def test_forked_child_cannot_write(shared, label, write):
    rows = {}
    cache = shared.cache(label, store=rows, write=write, flush_delay=600)
    cache["ada"] = 1

    def overwrite(send):
        with pytest.raises(dsm.UsageError, match="is a dict"):
            cache["ada"] = 2
        send("refused")

    with Child(overwrite) as child:
        assert child.receive() == "refused"
    assert (cache.flush(), cache["ada"], rows) == ({}, 1, {"ada": 1})


def test_forked_child_loads_until_its_copy_is_outdated(shared, label):
    cache, signals = shared.cache(label, store={"ada": 1}), shared.queue(label)

    def read(send):
        send(cache["ada"])
        signals.get()
        with pytest.raises(dsm.UsageError, match="outdated copy"):
            cache.get("ada")
        send("refused")

    with Child(read) as child:
        assert child.receive() == 1
        cache["ada"] = 2
        cache.invalidate("ada")
        signals.put("saved")
        assert child.receive() == "refused"
    assert cache["ada"] == 2


def test_shared_and_read_only_stores_can_be_sent(shared, label, tmp_path):
    stores = dsm.stores.SQLite(tmp_path / "app.db", "users"), shared.region(label), Database()
    for number, store in enumerate(stores):
        pickle.loads(pickle.dumps(shared.cache(f"{label}{number}", store=store)))["ada"] = number
    assert [store["ada"] for store in stores[:2]] == [0, 1]
    loaded = shared.cache(f"{label}-loaded", load={"ada": 1}.__getitem__)
    assert pickle.loads(pickle.dumps(loaded))["ada"] == 1


def test_task_writes_through_to_a_region(shared, label):
    cache = shared.cache(label, store=shared.region(label))
    shared.submit(cache.put, "ada", "new").result()
    cache.invalidate("ada")
    assert cache["ada"] == "new"
