"""An argument is used or refused. Those of the mapping methods are in test_mapping.py."""

from __future__ import annotations

import pytest

import dsm_native as dsm
from dsm_native import prometheus


def total(year, region="north"):
    return f"{region} {year}"


def test_a_task_refuses_a_region_that_does_not_place_it(shared, region):
    with shared.executor() as executor:
        for placement in (
            {"region": "south"},
            {"region": "south", "near": "key"},
            {"region": region},
            {"region": region, "node": 0},
        ):
            with pytest.raises(dsm.UsageError, match="region="):
                shared.submit(total, 2024, **placement)
            with pytest.raises(dsm.UsageError, match="region="):
                executor.at(**placement)
        assert executor.submit(total, 2024, region="south").result() == "south 2024"
    assert shared.submit(total, 2024, near="key", region=region).result() == "north 2024"


@pytest.mark.parametrize("metric", ["Counter", "Gauge", "Summary", "Histogram", "Info"])
def test_a_metric_refuses_unknown_keywords(metric):
    with pytest.raises(TypeError, match="labelname"):
        getattr(prometheus, metric)("requests", "Requests.", labelname=["path"])


def test_a_scrape_of_a_registry_uses_the_given_cluster(shared, name):
    registry = prometheus.CollectorRegistry()
    prometheus.Counter("scraped", "Scrapes.", registry=registry, cluster=shared).inc()
    with dsm.open(name) as other:
        assert b"scraped_total 1" in prometheus.generate_latest(shared, registry=registry)
        assert b"scraped_total 1" not in prometheus.generate_latest(other, registry=registry)
        with pytest.raises(dsm.UsageError, match="only one"):
            prometheus.generate_latest(other, registry=prometheus.CollectorRegistry(cluster=shared))
