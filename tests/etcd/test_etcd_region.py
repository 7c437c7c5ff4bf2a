"""etcd regions pass the tests of local regions, with reads from etcd and from the replica."""

from __future__ import annotations

import threading

import pytest
import test_codecs
import test_key_wait
import test_region
import test_replicated_calls
import test_transactions

import dsm_native as dsm

test_a_region_is_a_mutable_mapping = test_region.test_a_region_is_a_mutable_mapping
test_get_takes_a_default = test_region.test_get_takes_a_default
test_versions = test_region.test_put_returns_versions_that_grow_and_never_repeat
test_versions_after_clear = (
    test_region.test_versions_do_not_repeat_when_the_stripe_was_empty_between
)
test_if_version = test_region.test_if_version
test_if_version_is_checked = test_region.test_if_version_is_checked
test_add_counts = test_region.test_add_counts
test_add_overflow = test_region.test_add_overflow_is_an_error_and_changes_nothing
test_add_to_another_type_is_refused = test_region.test_add_to_another_type_is_refused
test_add_takes_ints_only = test_region.test_add_takes_ints_only
test_get_many_keeps_the_order_asked = test_region.test_get_many_keeps_the_order_asked
test_put_many = test_region.test_put_many_takes_mappings_and_pairs
test_put_many_until_an_error = test_region.test_put_many_stores_the_items_before_an_error
test_setdefault = test_region.test_setdefault
test_pop = test_region.test_pop
test_update = test_region.test_update
test_clear = test_region.test_clear
test_a_value_read_is_a_private_copy = test_region.test_a_value_read_is_a_private_copy
test_calls_take_a_level = test_replicated_calls.test_calls_take_a_level

test_a_change_wakes = test_key_wait.test_a_change_wakes
test_creation_and_deletion = test_key_wait.test_wait_sees_creation_deletion_and_an_earlier_change
test_the_next_change = test_key_wait.test_without_a_version_the_next_change_is_waited_for
test_await = test_key_wait.test_await
test_apply = test_key_wait.test_apply

test_all_writes_at_the_end = test_transactions.test_all_writes_become_visible_at_the_end
test_transactions_as_mappings = test_transactions.test_the_interface_of_a_mapping
test_a_block_that_raises = test_transactions.test_a_block_that_raises_changes_nothing
test_values_as_written = test_transactions.test_values_are_serialized_when_they_are_written
test_an_abort = test_transactions.test_a_change_of_something_read_aborts_and_is_named
test_presence_is_read_too = test_transactions.test_presence_is_read_too
test_blind_writes = test_transactions.test_blind_writes_do_not_conflict
test_use_after_the_end = test_transactions.test_use_after_the_end_is_an_error
test_without_pickle = test_transactions.test_without_pickle
test_counters_in_transactions = test_transactions.test_counters_have_the_limits_of_add
test_transact_runs_again = test_transactions.test_transact_retries_until_it_commits
test_transact_gives_up = test_transactions.test_transact_gives_up


def test_values_and_keys_of_all_types(region):
    """All in two requests, since etcd is slow."""
    values = [*test_codecs.VALUES, *test_codecs.ARRAYS.values()]
    values = [value for value in values if getattr(value, "nbytes", 0) < 1 << 20]
    region.put_many(((("value", number), value) for number, value in enumerate(values)))
    found = region.get_many(("value", number) for number in range(len(values)))
    assert [type(value) for value in found] == [type(value) for value in values]
    assert found[: len(test_codecs.VALUES)] == test_codecs.VALUES
    assert ["a"] not in region
    for call in (region.get, region.delete, region.view):
        with pytest.raises(dsm.KeyTypeError, match="a key must be"):
            call(["a"])


def test_threads_lose_no_change(region):
    def work():
        for _ in range(10):
            region.add("n")
            region.transact(lambda tx: tx.add("m"))

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (region["n"], region["m"]) == (30, 30)
