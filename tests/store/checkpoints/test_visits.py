"""Attaching as a reader, as the `dsm` command does."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import dsm_native as dsm
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints import visits


def test_cluster_that_ends_just_after_the_attachment_is_not_found(name, monkeypatch):
    def attach_and_end(*arguments):
        handle = Handle.attach(*arguments)
        cluster.close()
        return handle

    with dsm.Cluster(nodes=1, name=name) as cluster:
        monkeypatch.setattr(visits, "Handle", SimpleNamespace(attach=attach_and_end))
        with pytest.raises(dsm.ClusterNotFoundError, match="just ended"):
            visits.attach_reader(name)
