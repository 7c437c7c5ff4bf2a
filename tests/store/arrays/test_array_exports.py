"""The raw memory of a named array never turns private because its cluster's handle is closed."""

from __future__ import annotations

import numpy as np
import pytest
from processes import await_removal, run

import dsm_native as dsm

READER = """
import sys, numpy as np, dsm_native as dsm
with dsm.open(sys.argv[1], data_dir=(sys.argv[2:] or [None])[0]) as cluster:
    print(cluster.array("levels", 4, "i4").snapshot()[1])
"""


def export_levels(name, export=np.asarray, **settings):
    with dsm.open(name, **settings) as cluster:
        return export(cluster.array("levels", 4, "i4"))


@pytest.mark.parametrize("export", [np.asarray, memoryview, np.from_dlpack])
def test_view_of_an_export_keeps_its_process_a_client(name, export):
    levels = export_levels(name, export)[1:]
    levels[0] = 7
    assert run(READER, name).stdout == "7\n"
    del levels
    await_removal(name)


def test_copy_or_handle_of_an_array_does_not_keep_its_cluster(name):
    with dsm.open(name) as cluster:
        array = cluster.array("levels", 4, "i4")
        copy = np.array(array)
    await_removal(name)
    assert copy.flags.writeable


def test_exports_of_several_blocks_are_one_array(name):
    first, second = export_levels(name), export_levels(name)
    first[1] = 7
    del first
    assert second[1] == export_levels(name)[1] == 7


def test_write_after_the_block_is_saved(name, tmp_path):
    levels = export_levels(name, data_dir=tmp_path)
    levels[1] = 7
    del levels
    await_removal(name)
    assert run(READER, name, str(tmp_path)).stdout == "7\n"
