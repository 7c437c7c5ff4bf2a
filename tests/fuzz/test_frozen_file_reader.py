"""Corrupted and false frozen files raise typed errors, and never crash a reader or run code."""

from __future__ import annotations

import os
import pickle
import random

import numpy as np
import pytest
from campaigns import choose_seed, length
from frozen_file_inputs import VALUES, build_file, join_input, list_samples, read_file, strip_image

import dsm_native as dsm
from dsm_native._native.frozen.frozen import encode_image
from dsm_native._values.frozen.file_format import FrozenFile
from dsm_native._values.frozen.unpickling import load_pickle


class Call:
    """Unpickles as the call of a function."""

    def __init__(self, *reduction):
        self.reduction = reduction

    def __reduce__(self):
        return self.reduction


@pytest.mark.parametrize("value", VALUES, ids=["container", "object"])
def test_every_changed_or_missing_byte_is_detected(tmp_path, value):
    dsm.save_frozen(tmp_path / "good", value)
    data, path = (tmp_path / "good").read_bytes(), tmp_path / "bad.frozen"
    for place in [*range(70), *range(4090, len(data), 3)]:
        flipped = data[:place] + bytes([data[place] ^ 4]) + data[place + 1 :]
        for corrupted in flipped, data[:place]:
            path.write_bytes(corrupted)
            with pytest.raises(dsm.CorruptError, match=r"bad\.frozen"):
                dsm.open_frozen(path, verify=True)


def test_only_the_documented_version_is_read(tmp_path):
    (path := tmp_path / "new.frozen").write_bytes(build_file(list_samples()[0]))
    assert dsm.open_frozen(path, verify=True)["leaves"] == VALUES[0]["leaves"]
    path.write_bytes(newer := build_file(list_samples()[0], version=2))
    with pytest.raises(dsm.NewerFormatError, match=r"new\.frozen"):
        dsm.open_frozen(path, build=dict)
    assert path.read_bytes() == newer


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_mutated_files_with_valid_checksums_are_read_safely():
    dice, samples, refusals = random.Random(choose_seed()), list_samples(), set()
    assert not any(map(read_file, samples))
    for _ in range(length(2000, 200_000)):
        data = bytearray(dice.choice(samples))
        for _ in range(dice.randint(1, 3)):
            data[dice.randrange(len(data))] = dice.randrange(256)
        refusals.add(read_file(bytes(data)))
    assert refusals == {True, False}


@pytest.fixture
def write_false_file(tmp_path):
    """Return a function that stores a value in a file that claims to need no pickle."""
    dsm.save_frozen(path := str(tmp_path / "plain"), [])
    manifest = FrozenFile(path, path).manifest

    def write(value, stream=b""):
        nodes = strip_image(bytes(encode_image(value)))
        (tmp_path / "false").write_bytes(build_file(join_input(nodes, stream, manifest)))
        return tmp_path / "false"

    return write


def read_item(view):
    return view["part"][0]


def test_false_claim_runs_no_code_in_copies_or_tasks(tmp_path, write_false_file):
    from dsm_native import mp

    call = Call(os.mkdir, (str(tmp_path / "ran"),))
    table = dsm.open_frozen(write_false_file({"part": [call], "padding": bytes(5000)}))
    with mp.Pool(1) as pool:
        for use in (
            lambda: read_item(table),
            lambda: dsm.thaw(table),
            lambda: dsm.freeze(table["part"])[0],
            lambda: read_item(dsm.freeze([table])[0]),
            lambda: read_item(pickle.loads(pickle.dumps(table))),
            lambda: pickle.loads(pickle.dumps(table["part"]))[0],
            lambda: pool.apply(read_item, (table,)),
            lambda: dsm.save_frozen(tmp_path / "copy", table),
            lambda: dsm.open_frozen(write_false_file([], pickle.dumps(call))),
        ):
            with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
                use()
    assert not (tmp_path / "ran").exists()


def test_restricted_reader_creates_no_array_of_addresses():
    create = np.zeros(1).__reduce_ex__(5)[0]
    false_dtype = Call(np.dtype, ("O8", False, True), (3, "|", None, None, None, -1, -1, 0))
    stream = pickle.dumps(Call(create, (b"\1" * 8, false_dtype, (1,), "C")))
    with pytest.raises(dsm.ValueTypeError, match="array of objects"):
        load_pickle(stream, None, True, None)


@pytest.mark.parametrize("name", [b"uuid\nUUID", b"collections\nCounter", b"decimal\nDecimal"])
def test_restricted_reader_changes_no_class(name):
    set_attribute = b"c" + name + b"\nN}\x8c\6targetNs\x86b."
    with pytest.raises(dsm.CorruptError, match="TypeError"):
        load_pickle(set_attribute, None, True, None)


@pytest.mark.parametrize(
    "stream",
    [b"Nr\0\0\0\1.", b"\x82\1.", b"\x96\0\0\0\1\0\0\0\0.", b"\x95\1\0\0\0\0\0\0\0K\1."],
    ids=["memo index", "extension", "length", "frame"],
)
def test_restricted_reader_checks_the_opcodes_first(stream):
    with pytest.raises(dsm.CorruptError, match=r"ValueError\('(an opcode|the opcode|the pickle)"):
        load_pickle(stream, None, True, None)
