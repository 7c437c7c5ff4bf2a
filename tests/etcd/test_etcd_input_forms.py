"""Regions in etcd take the same forms of arguments as local ones (tests/test_input_forms.py)."""

from __future__ import annotations

import enum
from datetime import timedelta

import numpy as np
import pytest

import dsm_native as dsm


class Word(str, enum.Enum):  # noqa: UP042 - its str() is not its value
    FORMS = "forms"
    LEVEL = "Sequential"


@pytest.mark.parametrize("long", [timedelta(minutes=1), np.timedelta64(60 * 10**9, "ns")], ids=str)
def test_durations_names_and_levels(application, long):
    region = application.region(Word.FORMS)
    version = region.put("k", 1, ttl=long, timeout=long)
    region.put("k", 2, if_version=np.int64(version), timeout=long)
    region.transact(lambda transaction: transaction.add("k"), retries=np.int8(1), timeout=long)
    near = application.region("forms", consistency=Word.LEVEL)
    assert (near.consistency, near.get("k", consistency="STRONG")) == ("sequential", 3)
    with pytest.raises(dsm.WaitTimeoutError):
        near.wait("absent", timeout=long / 1000)
    lock = region.lock("k")
    assert lock.acquire(timeout=long)
    lock.release()
