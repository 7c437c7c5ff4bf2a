"""Corrupted frozen values raise CorruptError, and never crash or hang a reader."""

from __future__ import annotations

import random

import pytest
from campaigns import choose_seed, length
from frozen_images import VALUE, dump, list_samples, read_nodes, seal

import dsm_native as dsm
from dsm_native._native.frozen.frozen import load_frozen, locate_view, open_image, open_view


def flip(data, place):
    return data[:place] + bytes([data[place] ^ 4]) + data[place + 1 :]


def test_every_changed_or_missing_byte_is_detected():
    data = dump(VALUE)
    for place in range(len(data)):
        for corrupted in flip(data, place), data[:place]:
            with pytest.raises(dsm.CorruptError):
                load_frozen(corrupted)


def test_a_view_verifies_the_blocks_that_it_reads():
    data = dump([f"text {number}" for number in range(5000)])
    place = locate_view(load_frozen(data))[0][1:]
    view = open_view(open_image(flip(data, data.index(b"text 2500")), False), *place)
    assert view[0] == "text 0"
    with pytest.raises(dsm.CorruptError, match="checksum"):
        view[2500]


def test_only_the_documented_version_is_read():
    assert load_frozen(seal(*list_samples())) == VALUE
    with pytest.raises(dsm.NewerFormatError):
        load_frozen(seal(*list_samples(), version=3))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_mutated_nodes_with_valid_checksums_are_read_safely():
    dice, (sample,), refusals = random.Random(choose_seed()), list_samples(), set()
    for _ in range(length(5000, 300_000)):
        data = bytearray(sample)
        for _ in range(dice.randint(1, 3)):
            data[dice.randrange(len(data))] = dice.randrange(256)
        refusals.add(read_nodes(bytes(data)))
    assert refusals == {True, False}


@pytest.mark.parametrize("codec", [8, 9, 10])
def test_an_object_that_is_neither_an_array_nor_a_pickle_is_refused(codec):
    root = (64 << 4 | 6).to_bytes(8, "little")
    assert read_nodes(bytes(8) + root + bytes([codec, 20]) + bytes(100))
