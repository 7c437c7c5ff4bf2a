"""A number that people tune takes the newest value, and a structural setting is refused."""

from __future__ import annotations

import math
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm_native as dsm


def changes(caplog):
    return [record.getMessage().partition(": ")[2] for record in caplog.records]


def test_higher_limit_admits_a_waiter_of_the_old_handle(shared, caplog):
    old = shared.semaphore("raised", 1, bounded=True)
    old.acquire()
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(old.acquire, timeout=60)
        new = shared.semaphore("raised", 3)
        assert waiter.result()
    assert (old.value, new.value, shared.semaphore("raised").value) == (1, 1, 1)
    shared.semaphore("raised", 3)
    assert changes(caplog) == ["the limit of semaphore 'raised' changed from 1 to 3"]


def test_lower_limit_revokes_no_permit(shared):
    gate = shared.semaphore("lowered", 4)
    assert all(gate.acquire(False) for _ in range(4))
    shared.semaphore("lowered", 2)
    values = []
    for _ in range(4):
        assert not shared.check().problems
        gate.release()
        values.append(gate.value)
    assert values == [0, 0, 1, 2]


def test_changed_limit_keeps_added_permits(shared):
    gate = shared.semaphore("signals", 0)
    gate.release(5)
    assert shared.semaphore("signals", 2).value == 7


def test_changed_maxsize_applies_to_all_handles_and_discards_no_item(shared, caplog):
    old = shared.queue("resized", 1)
    old.put(1)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(old.put, 2, timeout=60)
        shared.queue("resized", 2)
        waiter.result()
    assert shared.queue("resized", 1).maxsize == old.maxsize == 1
    assert not shared.check().problems
    assert old.get() == 1
    with pytest.raises(dsm.QueueFullError):
        old.put_nowait(3)
    assert old.get() == 2
    assert changes(caplog)[-1] == "the maxsize of queue 'resized' changed from 2 to 1"


def test_changed_history_keeps_the_newest_messages(shared, caplog):
    old = shared.channel("retuned", history=2, ttl=600)
    for number in range(1, 4):
        old.put(number)
    shared.channel("retuned", history=4)
    for number in range(4, 6):
        old.put(number)
    assert shared.channel("retuned", after=0).get() == 2
    assert shared.channel("retuned", history=1, ttl=math.inf, after=0).get() == 5
    assert (old.history, old.ttl) == (1, None)
    assert changes(caplog) == [
        "the history of channel 'retuned' changed from 2 to 4",
        "the history of channel 'retuned' changed from 4 to 1",
        "the ttl of channel 'retuned' changed from 600.0 to None",
    ]


@pytest.mark.parametrize(
    ("kind", "setting"), [("semaphore", "value"), ("queue", "maxsize"), ("channel", "history")]
)
def test_old_pickle_does_not_undo_a_change(shared, kind, setting):
    old = getattr(shared, kind)("pickled", 2)
    pickled = pickle.dumps(old)
    getattr(shared, kind)("pickled", 5)
    assert getattr(pickle.loads(pickled), setting) == 5


def test_changed_ttl_of_a_region_keeps_its_objects(shared, caplog):
    old_release = "import sys, dsm_native; dsm_native.attach(sys.argv[1]).region('logins', ttl=900)"
    subprocess.run([sys.executable, "-c", f"{old_release}['old'] = 1", shared.name], check=True)
    logins = shared.region("logins", ttl=1800)
    logins["new"] = 2
    assert logins.remaining("old") <= 900 < logins.remaining("new")
    assert shared.region("logins").ttl == 1800
    assert changes(caplog) == ["the ttl of region 'logins' changed from 900.0 to 1800.0"]


def test_one_process_cannot_open_a_region_with_two_ttls(shared):
    shared.region("tokens", ttl=900)
    with pytest.raises(dsm.UsageError, match="this process has opened it with ttl=900"):
        shared.region("tokens", ttl=1800)
    assert shared.region("tokens").ttl == shared.region("tokens", ttl=900).ttl == 900


def test_refused_open_changes_no_limit(shared):
    gate = shared.semaphore("structural", 2)
    with pytest.raises(dsm.UsageError, match="bounded=False"):
        shared.semaphore("structural", 3, bounded=True)
    assert gate.value == 2
