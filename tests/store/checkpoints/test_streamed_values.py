"""A restore copies a large value from its frames straight into the store."""

import io
import os

import numpy as np
import pytest
from small_shm import MIB

import dsm_native as dsm


@pytest.mark.parametrize("size", [MIB - 1, MIB, 5 * MIB + 77])
def test_large_values_are_restored_from_a_chain_of_files(name, tmp_path, size):
    values = {key: os.urandom(size) for key in ("kept", "replaced", "k" * 3000)}
    with dsm.Cluster(2, name=name, stripes=1) as cluster:
        cluster.default.put_many(values | {"replaced": bytes(2 * MIB), "deleted": bytes(MIB)})
        cluster.checkpoint(tmp_path)
        cluster["replaced"] = values["replaced"]
        del cluster["deleted"]
        assert cluster.checkpoint(tmp_path).incremental
    with dsm.restore(tmp_path, name=name) as cluster:
        assert cluster.check().clean
        assert dict(cluster.default) == values


def test_failure_within_a_large_value_ends_the_restore(name):
    class FailingStream(io.BytesIO):
        def read(self, size):
            if self.tell() > MIB:
                raise KeyboardInterrupt
            return super().read(size)

    with dsm.Cluster(1, name=name) as cluster:
        cluster["large"] = np.zeros(2 * MIB, "u1")
        cluster.checkpoint(stream := io.BytesIO())
    saved = stream.getvalue()
    with pytest.raises(KeyboardInterrupt):
        dsm.restore(FailingStream(saved), name=name)
    with pytest.raises(dsm.CorruptError, match="the file ends"):
        dsm.restore(io.BytesIO(saved[:MIB]), name=name)
    with pytest.raises(dsm.CorruptError, match="checksum mismatch"):
        dsm.restore(io.BytesIO(saved[: MIB + 99_999] + b"x" + saved[MIB + 100_000 :]), name=name)
