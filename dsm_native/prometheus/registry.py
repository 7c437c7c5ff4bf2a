"""Selects what a scrape reports. A registry is a view of the values in the cluster."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_name
from dsm_native._native.stalls import StalledError, call_plainly
from dsm_native._native.weak_set import WeakSet
from dsm_native._store import attached
from dsm_native._store.health.metrics import exposition
from dsm_native.exceptions import KeyTooLongError, LockTimeoutError, StoreFullError, UsageError
from dsm_native.prometheus import store
from dsm_native.prometheus.samples import Metric, format_page, warn

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

defined_here: WeakSet[Any] = WeakSet()  # the metrics that this process has defined
# (cluster, name, label values) -> (gauge, function), for Gauge.set_function
gauge_functions: dict[tuple[Any, ...], tuple[Any, Any]] = {}
_changing = PerProcess(lambda: threading.RLock())  # guards changes to the tables of any registry


class Collector(Protocol):
    """An object that produces metric families during a scrape."""

    def collect(self) -> Iterable[Any]:
        """Return `Metric` objects, of this package or of `prometheus_client`."""


class CollectorRegistry:
    """A selection of metrics, plus custom collectors that run in the scraping process.

    A new registry reports only the metrics that name it in `registry=`. `REGISTRY` reports all
    metrics of the cluster. Metrics with the same name share their values across registries.

    Args:
        auto_describe: Ignored.
        cluster: The cluster or its name. Defaults to the cluster of the registered metrics, or to
            the one that this process has open.
    """

    def __init__(
        self, auto_describe: bool = False, *, cluster: str | ClusterLike | None = None
    ) -> None:
        self._cluster = None if cluster is None else check_name(cluster)
        self._reports_all = False
        self._metrics: dict[str, Any] = {}
        self._collectors: dict[object, Collector] = {}  # under unique keys, for atomic removal

    def register(self, collector: Collector) -> None:
        """Add a metric or a custom collector."""
        definition = getattr(collector, "_definition", None)
        if isinstance(definition, store.Definition):
            with _changing.get():
                self._metrics[definition.name] = collector
        elif collector not in list(self._collectors.values()):
            with _changing.get():
                self._collectors[object()] = collector

    def unregister(self, collector: Collector) -> None:
        """Undo `register`. The values of a metric stay in the cluster, and in `REGISTRY`.

        Args:
            collector: A metric or collector that was registered.
        """
        with _changing.get():
            # A shallow copy of the registry has the same tables, and must retain the collector.
            self._metrics, self._collectors = self._metrics.copy(), self._collectors.copy()
            tables: list[dict[Any, Any]] = [self._metrics, self._collectors]
            for table in tables:
                for key, one in table.copy().items():
                    if one is collector:
                        table.pop(key, None)

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families of this registry."""
        return self._collect(self._find_cluster())

    def get_sample_value(self, name: str, labels: Mapping[str, str] | None = None) -> float | None:
        """Return the value of one sample, or None if it does not exist. Intended for tests.

        Args:
            name: The name of the sample, including a suffix such as `_total`.
            labels: All labels of the sample.
        """
        for metric in self.collect():
            for sample in metric.samples:
                if sample.name == name and sample.labels == (labels or {}):
                    return sample.value
        return None

    def _find_cluster(self) -> ClusterLike | None:
        if not self._metrics and not self._reports_all:
            return None
        name = self._cluster or next((one._cluster for one in self._metrics.copy().values()), None)
        return attached.only(name, "generate_latest()")

    def _collect(self, cluster: ClusterLike | None) -> Iterator[Metric]:
        if cluster is not None:
            publish_local_state(cluster)
            yield from store.collect(cluster._handle, None if self._reports_all else self._metrics)
        for collector in list(self._collectors.values()):
            try:
                metrics = call_plainly(_list_metrics, collector)
            except Exception as error:
                warn("cannot report collector %r: it raised %r", collector, error)
            else:
                yield from metrics


REGISTRY = CollectorRegistry()
REGISTRY._reports_all = True


def _list_metrics(collector: Collector) -> list[Metric]:
    return list(collector.collect())


def publish_local_state(cluster: ClusterLike) -> None:
    """Store what only this process knows: unused metrics, and the results of gauge functions."""
    names = (
        (cluster.name, None) if attached.default_candidates() == [cluster.name] else (cluster.name,)
    )
    # In a full or blocked store, the existing values are needed most.
    with suppress(StoreFullError, LockTimeoutError):
        for metric in list(defined_here):
            if metric._cluster in names:
                try:
                    metric._open_region()
                except KeyTooLongError:
                    warn("cannot report metric %.60r...: its name is too long", metric.name)
    for gauge, function in list(gauge_functions.values()):
        if gauge._cluster in names:
            try:
                gauge.set(call_plainly(function))
            except StalledError:  # this scrape reports the previous value
                pass
            except Exception as error:
                warn("cannot update gauge %r from its function: %r", gauge.name, error)


def generate_latest(
    cluster: ClusterLike | str | Collector | None = None, *, registry: Collector | None = None
) -> bytes:
    """Return a scrape in the Prometheus text format. Serve it as `CONTENT_TYPE_LATEST`.

    Args:
        cluster: The cluster to report, with its own `dsm_*` metrics and those of all its programs.
            Defaults to the cluster that this process has open. A registry is accepted here too.
        registry: Report only this registry or collector.

    Raises:
        UsageError: If no cluster is given, and this process has none or several open. Also if
            `registry` is given with another registry, or belongs to another cluster.
    """
    if isinstance(cluster, str):
        cluster = attached.only(check_name(cluster), "generate_latest()")
    source: Any = registry or cluster or REGISTRY
    if registry and cluster and cluster is not registry:
        name = getattr(cluster, "name", None)
        if hasattr(cluster, "collect") or getattr(registry, "_cluster", None) not in (None, name):
            raise UsageError(f"cannot report both {cluster!r} and {registry!r}; pass only one")
        if isinstance(registry, CollectorRegistry) and registry is not REGISTRY:
            return format_page(registry._collect(cluster))
    if source is REGISTRY:
        source = cluster if registry and cluster else attached.only(None, "generate_latest()")
    if type(source) is CollectorRegistry:
        return format_page(source.collect())
    if hasattr(source, "collect"):
        return call_plainly(lambda: format_page(source.collect()))
    return format_page(REGISTRY._collect(source), exposition(source.stats()))
