"""Stores metric definitions in a cluster, and turns the stored series into samples.

All metrics of a cluster share one hidden region:

    ("", name)             the definition and its time, as JSON
    (name, mark, *labels)  one series, in the format of _native/regions/series.pyx; JSON for an Info

The mark is a checksum of the definition. Old and new workers can define a metric differently
during a deployment. They then write to different keys, and only the newer definition is reported.
"""

from __future__ import annotations

import json
import math
import zlib
from array import array
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from typing import Any, NamedTuple

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.waiting import process_alive
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native.exceptions import (
    CorruptError,
    KeyNotFoundError,
    LockTimeoutError,
    NoReplicasAvailableError,
    StoreFullError,
    VersionConflictError,
)
from dsm_native.prometheus import samples
from dsm_native.prometheus.samples import Metric, format_number, warn

REGION = OWN_REGIONS + "counted"
SHARED_MODE = "mostrecent"  # the gauge mode that needs no row per process
FOLDS: dict[str, Callable[[Iterable[float]], float]] = {"sum": sum, "min": min, "max": max}
DEAD_ROWS_MAX = 16  # dead processes that a gauge in mode "all" still reports
_CREATED, _VALUE, _BUCKETS = range(3)
_LOST = (CorruptError, NoReplicasAvailableError)

Labels = tuple[str, ...]


class Row(NamedTuple):
    """One process's value of a gauge. The row of pid 0 combines all dead processes."""

    pid: float
    start: float
    value: float
    updated: float


class Definition:
    """The name, type, labels and options of a metric, and the time at which it was defined."""

    def __init__(self, name: str, fields: list[Any], defined_at: float) -> None:
        self.name, self.fields, self.defined_at = name, fields, defined_at
        self.documentation, self.kind, self.labelnames, self.options = fields
        self.mark = zlib.crc32(json.dumps(fields[1:]).encode())  # ignores the documentation
        self.mode: str = self.options.get("mode", SHARED_MODE)
        self.bounds: list[float] = self.options.get("buckets", [])

    @classmethod
    def from_json(cls, name: str, text: str) -> Definition:
        """Decode a stored definition."""
        *fields, defined_at = json.loads(text)
        return cls(name, fields, defined_at)

    @property
    def width(self) -> int:
        """The number of doubles in a series, or 0 if it has a row per process."""
        if self.kind in ("histogram", "summary"):
            return _BUCKETS + len(self.bounds) + 1
        return _BUCKETS if self.mode == SHARED_MODE else 0

    @cached_property
    def packed_bounds(self) -> bytes:
        """The finite bucket bounds as doubles."""
        return array("d", self.bounds).tobytes()

    @cached_property
    def bound_labels(self) -> list[str]:
        """The value of `le` for each bucket."""
        return [format_number(bound) for bound in (*self.bounds, math.inf)]

    def key(self, labelvalues: Labels) -> tuple[Any, ...]:
        """Return the key of one series."""
        return self.name, self.mark, *labelvalues


def open_region(handle: Handle) -> RegionCore:
    """Open or create the region that holds the metrics."""
    return cached_region(handle, REGION)


def define(region: RegionCore, definition: Definition) -> None:
    """Store a definition unless a newer one exists, and delete the series of an older one."""
    name = definition.name
    while True:
        text, version = versioned(region, ("", name))
        stored = Definition.from_json(name, text) if version else None
        differs = stored is not None and stored.mark != definition.mark
        if stored is not None and stored.defined_at >= definition.defined_at:
            if differs:
                warn("metric %r has a newer definition: this one is ignored", name)
            return
        with suppress(VersionConflictError):
            text = json.dumps([*definition.fields, definition.defined_at])
            region.put(("", name), text, if_version=version)
            break
    if differs:
        warn("metric %r has a new definition, and counts from zero", name)
        delete(region, (key for key in region if key[0] == name and key[1] != definition.mark))


def delete(region: RegionCore, keys: Iterable[tuple[Any, ...]]) -> None:
    """Delete the series that still exist."""
    for key in keys:
        with suppress(KeyNotFoundError):
            region.delete(key)


def prune_rows(
    region: RegionCore,
    key: tuple[Any, ...],
    mode: str,
    is_alive: Callable[[int, int], bool] = process_alive,
) -> list[Row]:
    """Drop or combine the rows of dead processes in one gauge, and return the remaining rows.

    The write is conditional. If it fails, the next scrape or the next new process repeats it.
    """
    data, version = versioned(region, key, b"")
    fields = iter(array("d", data))
    rows = [Row(*row) for row in zip(fields, fields, fields, fields, strict=True)]
    live: list[Row] = []
    dead: list[Row] = []
    for row in rows:
        (live if row.pid and is_alive(int(row.pid), int(row.start)) else dead).append(row)
    if mode.startswith("live"):
        dead = []
    elif mode == "all":
        dead = sorted(dead, key=lambda row: row.updated)[-DEAD_ROWS_MAX:]
    elif dead:
        dead = [Row(0, 0, FOLDS[mode](row.value for row in dead), 0)]
    remaining = dead + live
    if len(remaining) < len(rows):
        packed = array("d", [field for row in remaining for field in row]).tobytes()
        with suppress(VersionConflictError, StoreFullError, LockTimeoutError):
            region.put(key, packed, if_version=version, timeout=0)
    return remaining


def collect(handle: Handle, names: Container[str] | None = None) -> Iterator[Metric]:
    """Read the metrics of a cluster, or only those with the given names, sorted by name."""
    if REGION not in handle.region_numbers():
        return
    region = open_region(handle)
    defined: list[str] = []
    series: dict[tuple[str, int], list[Labels]] = {}
    for key in region:
        if key[0]:
            series.setdefault(key[:2], []).append(key[2:])
        elif names is None or key[1] in names:
            defined.append(key[1])
    is_alive = cache(process_alive)
    for name in sorted(defined):
        with suppress(*_LOST):
            definition = Definition.from_json(name, region["", name])
            metric = Metric(name, definition.documentation, definition.kind)
            labeled = definition.labelnames
            for values in sorted(series.get((name, definition.mark), [])) if labeled else [()]:
                labels, key = dict(zip(labeled, values, strict=True)), definition.key(values)
                with suppress(*_LOST):
                    if not definition.width:
                        rows = prune_rows(region, key, definition.mode, is_alive)
                        _add_rows(metric, labels, rows, definition.mode.removeprefix("live"))
                    elif (data := region.get(key)) is not None or not labeled:
                        _add_series(metric, labels, data, definition)
            yield metric


def _add_rows(metric: Metric, labels: dict[str, str], rows: list[Row], mode: str) -> None:
    if mode == "all":  # if a pid was reused, the later process counts
        for pid, value in {int(row.pid): row.value for row in sorted(rows)}.items():
            metric.add_sample(metric.name, {**labels, "pid": str(pid)}, value)
    elif mode == "sum" or (rows and mode in FOLDS):
        metric.add_sample(metric.name, labels, FOLDS[mode](row.value for row in rows))
    elif rows:
        metric.add_sample(metric.name, labels, max(rows, key=lambda row: row.updated).value)


def _add_series(metric: Metric, labels: dict[str, str], data: Any, definition: Definition) -> None:
    name, kind = metric.name, metric.type
    if kind == "info":
        details = json.loads(data) if isinstance(data, str) else {}
        metric.add_sample(f"{name}_info", labels | details, 1.0)
        return
    fields = array("d", data or bytes(8 * definition.width))
    if kind == "gauge":
        metric.add_sample(name, labels, fields[_VALUE])
        return
    if kind == "stateset":
        for index, state in enumerate(definition.options["states"]):
            metric.add_sample(name, {**labels, name: state}, float(index == fields[_VALUE]))
        return
    if kind == "counter":
        metric.add_sample(f"{name}_total", labels, fields[_VALUE])
    else:
        count = 0.0
        for bound, observations in zip(definition.bound_labels, fields[_BUCKETS:], strict=True):
            count += observations
            if kind == "histogram":
                metric.add_sample(f"{name}_bucket", {**labels, "le": bound}, count)
        metric.add_sample(f"{name}_count", labels, count)
        metric.add_sample(f"{name}_sum", labels, fields[_VALUE])
    if samples.report_created and data:
        metric.add_sample(f"{name}_created", labels, fields[_CREATED])
