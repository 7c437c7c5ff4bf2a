"""Metrics with the API of `prometheus_client` and one total over all processes, alive or dead.

The values are stored in the cluster. Any worker can therefore answer a scrape, and a killed worker
loses no count. `generate_latest()`, `dsm metrics NAME` and the dashboard's `/metrics` report them.

A metric can be defined before a cluster is open. It finds its cluster on first use: the one that
this process has open, or the one named by `cluster=`.
"""

# This folder imports `_store` and the layers below that.

from dsm_native._store.health.metrics import CONTENT_TYPE as CONTENT_TYPE_LATEST
from dsm_native.prometheus import multiprocess
from dsm_native.prometheus.metrics import BUCKETS as BUCKETS
from dsm_native.prometheus.metrics import Counter, Enum, Gauge, Histogram, Info, Summary
from dsm_native.prometheus.registry import REGISTRY, CollectorRegistry, generate_latest
from dsm_native.prometheus.samples import (
    Metric,
    Sample,
    disable_created_metrics,
    enable_created_metrics,
)
from dsm_native.prometheus.serving import (
    make_asgi_app,
    make_wsgi_app,
    start_http_server,
    start_wsgi_server,
    write_to_textfile,
)

__all__ = [
    "CONTENT_TYPE_LATEST",
    "REGISTRY",
    "CollectorRegistry",
    "Counter",
    "Enum",
    "Gauge",
    "Histogram",
    "Info",
    "Metric",
    "Sample",
    "Summary",
    "disable_created_metrics",
    "enable_created_metrics",
    "generate_latest",
    "make_asgi_app",
    "make_wsgi_app",
    "multiprocess",
    "start_http_server",
    "start_wsgi_server",
    "write_to_textfile",
]
