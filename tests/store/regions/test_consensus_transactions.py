"""Transactions over consensus regions are atomic and ordered, despite a kill at any step."""

from __future__ import annotations

import itertools
import os
import random
import signal
import threading
import time

import pytest
from children import Child
from processes import eventually

import dsm_native as dsm
from dsm_native._store.regions import consensus_transaction
from dsm_native._store.regions.replicated import ReplicatedRegion

MONEY = 1000
REGIONS = {"cash": "raft", "bank": "paxos", "loans": "two_phase_commit"}
LOG = 1024  # records, after which a log wraps around


@pytest.fixture(scope="module")
def cluster():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as made:
        for name, protocol in REGIONS.items():
            made.region(name, protocol=protocol)
        yield made
        assert made.check().clean


@pytest.fixture
def regions(cluster):
    found = [cluster.region(name) for name in REGIONS]
    for region in found:
        region.catch_up()
        region.clear()
    found[0]["all"] = MONEY
    yield found
    cluster.links.heal()


def move(amount, first, second):
    """Move money within a transaction."""

    def steps(change):
        source, target = change.region(first), change.region(second)
        source["all"] = source.get("all", 0) - amount
        target["all"] = target.get("all", 0) + amount

    return steps


def sum_of(regions):
    """Return the sum as one transaction sees it."""
    return regions[0].transact(
        lambda change: sum(change.region(region).get("all", 0) for region in regions)
    )


def test_several_regions_change_together(regions):
    cash, bank, loans = regions
    cash.transact(move(30, cash, bank))
    assert [region.get("all") for region in regions] == [970, 30, None]
    with cash.transaction() as change:
        change["a"] = values = [1]
        values.append(2)  # the stored value does not change
        change.region(loans)["big"] = b"x" * 200_000
        assert (change["a"], change.pop("all"), "all" in change) == ([1], 970, False)
        assert change.region(bank).add("all", 5) == 35
        assert "a" not in cash
    assert (cash.get("a"), "all" in cash, bank["all"], len(loans["big"])) == (
        [1],
        False,
        35,
        200_000,
    )
    assert change.state == "committed"
    assert change.versions["cash", "a"] == cash.get_versioned("a")[1]
    assert set(change.reads) == {("cash", "all"), ("bank", "all")}


def test_concurrent_change_aborts_the_transaction(regions):
    cash, bank, _ = regions
    change = cash.transaction()
    change["all"] = change.region(bank).get("all", 0) + 1
    bank["all"] = 7
    with pytest.raises(dsm.TransactionAbortedError, match="'all' of region 'bank'") as caught:
        change.commit()
    assert (caught.value.expected, caught.value.version) == (0, bank.get_versioned("all")[1])
    assert (cash["all"], bank["all"], change.state) == (MONEY, 7, "aborted")


def test_transaction_never_reads_an_inconsistent_state(regions):
    cash, bank, _ = regions
    change = cash.transaction()
    change.region(bank).get("all")
    cash.transact(move(1, cash, bank))
    with pytest.raises(dsm.TransactionAbortedError, match="'all' of region 'bank'"):
        change.get("all")


def test_transaction_can_be_discarded(regions):
    cash, bank, _ = regions
    change = cash.transaction()
    with pytest.raises(ZeroDivisionError), change:
        change["all"] //= 0
    assert (cash["all"], change.state) == (MONEY, "discarded")
    with pytest.raises(dsm.UsageError, match="discarded"):
        change["all"] = 1
    with pytest.raises(dsm.KeyNotFoundError):
        cash.transact(lambda change: change.region(bank).delete("nothing"))
    with pytest.raises(dsm.UsageError, match="strong regions"):
        cash.transaction().region(object())


def test_concurrent_transactions_lose_no_update(regions):
    stop = time.monotonic() + 2

    def work(send):
        pairs = random.Random(os.getpid())
        done = 0
        while time.monotonic() < stop or not done:
            first, second = pairs.sample(regions, 2)
            first.transact(move(pairs.randrange(50), first, second))
            done += 1
        send(done)

    with Child(work) as one, Child(work) as other:
        while time.monotonic() < stop:
            assert sum_of(regions) == MONEY
        assert one.receive() > 0
        assert other.receive() > 0
    assert sum_of(regions) == MONEY


def test_reader_that_sees_one_region_changed_sees_all_changed(regions):
    first, second, _ = regions
    second["all"] = 0
    stop = threading.Event()
    seen = []

    def read_both():
        while not stop.is_set():
            before = second["all"]
            after = first["all"]
            seen.append(before + after <= MONEY)  # money only goes from the first to the second

    thread = threading.Thread(target=read_both)
    thread.start()
    for _ in range(100):
        first.transact(move(5, first, second))
    stop.set()
    thread.join()
    assert seen
    assert all(seen)


STEPS = ["begun", "prepared 0", "prepared 1", "prepared 2", "decided"]


def die_at(step):
    """The next commit of this process ends with a SIGKILL there."""
    prepare, decisions = ReplicatedRegion._prepare_commit, consensus_transaction.decisions

    def die(now):
        if now == step:
            os.kill(os.getpid(), signal.SIGKILL)

    def prepares(region, writes, number, words, place, *rest):
        stamp = prepare(region, writes, number, words, place, *rest)
        die(f"prepared {place}")
        return stamp

    class Words:
        def __init__(self, words):
            self.words, self._number = words, words._number

        def put(self, number, word, **condition):
            version = self.words.put(number, word, **condition)
            die("decided" if word > 0 else "begun")
            return version

    ReplicatedRegion._prepare_commit = prepares
    consensus_transaction.decisions = lambda handle: Words(decisions(handle))


@pytest.mark.parametrize("step", STEPS)
def test_a_kill_at_any_step_leaves_all_or_nothing(regions, step):
    def work(send):
        die_at(step)
        with regions[0].transaction() as change:
            for region in regions:
                change.region(region)["new"] = step

    with Child(work) as child:
        assert child.wait() == signal.SIGKILL
    found = [region.get("new", consistency="strong") for region in regions]
    assert found == [step if step == "decided" else None] * 3
    assert sum_of(regions) == MONEY


def test_blocking_transaction_waits_until_it_is_resolved(regions):
    cash, bank, _ = regions

    def work(send):
        die_at("prepared 1")
        with cash.transaction(blocking=True) as change:
            change["all"] = change.region(bank)["all"] = 0

    with Child(work) as child:
        assert child.wait() == signal.SIGKILL
    number = cash.status().undecided
    assert number == bank.status().undecided

    def put_is_blocked():
        with pytest.raises(dsm.DSMError) as caught:  # a stall may keep it from being decided
            cash.put("b", 1, timeout=0.2)
        return caught.type is dsm.ReplicaBehindError and "will be applied" in str(caught.value)

    eventually(put_is_blocked, "a change is in the log")
    bank.abort(number)
    assert (cash["all"], cash["b"], bank.get("all")) == (MONEY, 1, None)
    with pytest.raises(dsm.UsageError, match="not undecided"):
        cash.abort(number)


def test_undecided_transaction_blocks_only_its_own_regions(regions):
    """This holds even if more requests wait behind it than fit into the log."""
    cash, _, loans = regions

    def work(send):
        die_at("prepared 0")
        with cash.transaction(blocking=True) as change:
            change["all"] = 0

    with Child(work) as child:
        assert child.wait() == signal.SIGKILL
    items = [(i, i) for i in range(2 * LOG)]
    writer = threading.Thread(target=lambda: cash.put_many(items, timeout=60))
    writer.start()
    eventually(lambda: cash.lag()[0].records > LOG // 2, "the log fills")
    for i in range(100):
        loans.put(i, i, timeout=20)
    cash.abort(cash.status().undecided)
    writer.join()
    assert (cash["all"], len(cash)) == (MONEY, 1 + 2 * LOG)


def test_unstorable_value_is_refused_immediately(cluster, regions):
    cash = regions[0]
    with cash.transaction() as change, pytest.raises(dsm.KeyTooLongError):
        change["k" * 70_000] = 1
    with pytest.raises(dsm.UsageError, match="on a sequential or consensus region"):
        cluster.transaction().region(cash)
    assert cash["all"] == MONEY


def test_checkpoint_contains_all_of_a_transaction_or_none(cluster, regions, tmp_path):
    def work(send):
        send("ready")
        while True:
            for first, second in itertools.permutations(regions, 2):
                first.transact(move(1, first, second))

    with Child(work) as child:
        child.receive()
        eventually(lambda: all("all" in region for region in regions), "all have some")
        for _ in range(5):
            cluster.checkpoint(tmp_path, full=True)
            with dsm.SavedCheckpoint(tmp_path) as saved:
                assert sum(saved.find(name, "all").value for name in REGIONS) == MONEY


@pytest.mark.parametrize("blocking", [False, True])
def test_decision_of_a_coordinator_killed_before_its_first_record_is_removed(regions, blocking):
    def work(send):
        die_at("begun")
        with regions[0].transaction(blocking=blocking) as change:
            change["new"] = 1

    decisions = consensus_transaction.decisions(regions[0]._handle)
    regions[0].transact(move(1, *regions[:2]))
    decisions[1] = -os.getpid()  # a living coordinator has just started
    decisions[2] = 1  # a writer was killed after it had overwritten the record
    needed = set(decisions) - {2}
    with Child(work) as child:
        assert child.wait() == signal.SIGKILL
    eventually(lambda: set(decisions) == needed, "only the needed decisions are left")
    del decisions[1]


def test_decisions_are_removed_with_their_records(regions):
    decisions = consensus_transaction.decisions(regions[0]._handle)
    left = set(decisions)
    regions[0].transact(move(1, *regions[:2]))
    made = set(decisions) - left
    assert len(made) == 1
    for region in regions:
        region.put_many((i % 10, i) for i in range(LOG + 10))
    assert not made & set(decisions)
