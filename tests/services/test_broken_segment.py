"""A service that runs no tasks has no nodes, so a client must start them to replace a segment."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from processes import await_removal
from segments import Segment
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._store.checkpoints import schedule
from dsm_native._store.checkpoints.schedule import save_if_scheduled

SHAPE = {"replication_factor": 1, "stripes": 1024, "segment_bytes": 128 << 20}
# For that shape, from `lay_out_node`: the first stripes' table words, and the first run's entry.
TABLES, PAGE_ENTRY = range(20480, 20480 + 16 * 192, 192), 217088 + 16 * 4308


def save_then_repair(cluster, *arguments, **options):
    try:
        save_if_scheduled(*arguments, **options)
    except dsm.CorruptError:
        cluster.check(repair=True)
        raise


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("repairer", ["saver", "check", "node", "check after the failed save"])
def test_service_saves_all_keys_behind_a_corrupt_page_map(
    unit, name, tmp_path, monkeypatch, repairer
):
    monkeypatch.setattr("dsm_native._cluster.settings.default_node_count", lambda: 1)
    start = partial(dsm.open, name, data_dir=tmp_path, checkpoint_interval=3600, **SHAPE)
    keys = list(range(100_000))
    with start(nodes=1 if repairer == "node" else None) as cluster:
        cluster.default.put_many({key: key for key in keys})
        segment = Segment(name, 0)
        for word in PAGE_ENTRY, *TABLES:
            segment.bytes[word + 7] ^= 16
        expect = suppress if repairer == "node" else pytest.raises  # a node may repair first
        with expect(dsm.NoReplicasAvailableError):
            [cluster[key] for key in keys]
        if repairer == "check":
            cluster.check(repair=True)
            assert [cluster[key] for key in keys] == keys
        elif repairer == "check after the failed save":
            monkeypatch.setattr(schedule, "save_if_scheduled", partial(save_then_repair, cluster))
    await_removal(name)
    with start() as cluster:
        assert [cluster[key] for key in keys] == keys


@pytest.mark.parametrize(
    ("recovery", "message"), [("takeover", "without corrupt objects"), ("none", "is corrupt")]
)
def test_save_reports_a_corrupt_value(unit, name, tmp_path, caplog, recovery, message):
    settings = {"checkpoint_interval": 3600, "recovery": recovery, "scrub_bytes_per_s": 0}
    cluster = dsm.Cluster(1, 1, name, checkpoint_path=tmp_path, **settings)
    cluster["state"] = b"ordered" * 20
    assert Segment(name, 0).flip_all(b"ordered" * 20)
    if recovery == "none":
        with pytest.raises(dsm.DSMError, match=message):
            cluster.close()
    else:
        cluster.close()
        assert message in caplog.text
    assert any(tmp_path.glob("*.json")) == (recovery != "none")
