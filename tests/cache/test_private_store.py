"""The warning about a backing store that exists only in the memory of one process."""

from __future__ import annotations

import collections
import os
import pickle

import pytest

import dsm_native as dsm


class Database(dict):
    def __setitem__(self, key, value):
        """Stands for a write to something that all processes share."""


@pytest.mark.parametrize("write", ["through", "back"])
@pytest.mark.parametrize("kind", [dict, collections.OrderedDict, collections.UserDict])
def test_cache_with_a_dict_warns_once_when_it_is_sent(shared, label, caplog, kind, write):
    cache = shared.cache(label, store=kind(), write=write)
    cache["ada"] = 1
    assert not caplog.messages
    pickle.dumps([cache]), pickle.dumps(cache)
    (message,) = caplog.messages
    assert f"the backing store of cache {label!r} is a dict" in message


def test_forked_child_warns_when_it_writes(shared, label, caplog):
    cache = shared.cache(label, store={})
    if not (child := os.fork()):
        try:
            cache["ada"] = 1
        finally:
            os._exit(sum("is a dict" in message for message in caplog.messages))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


def test_shared_and_read_only_stores_get_no_warning(shared, label, caplog, tmp_path):
    stores = dsm.stores.SQLite(tmp_path / "app.db", "users"), shared.region(label), Database()
    for number, store in enumerate(stores):
        pickle.dumps(shared.cache(f"{label}{number}", store=store))
    pickle.dumps(shared.cache(f"{label}-loaded", load={"ada": 1}.__getitem__))
    assert not caplog.messages


def test_task_writes_through_to_a_region(shared, label):
    cache = shared.cache(label, store=shared.region(label))
    shared.submit(cache.put, "ada", "new").result()
    cache.invalidate("ada")
    assert cache["ada"] == "new"
