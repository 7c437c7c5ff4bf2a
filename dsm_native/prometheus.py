"""Metrics of programs with many processes: one total over all of them, alive or dead.

`Counter`, `Gauge` and `Histogram` are used as those of `prometheus_client`. What they count is kept
in the cluster, so that it does not matter which worker is asked, and a worker that is killed takes
nothing with it. Any process may tell them all: `generate_latest()`, `dsm metrics NAME`, or
`/metrics` of the dashboard.

A metric that is made when a module is imported looks for its cluster when it is first used: the one
that this process has open, or the one called `cluster`. If programs define a metric differently, as
the old and the new workers of a deployment may, the definition that was made last counts.
"""

from __future__ import annotations

import json
import math
import re
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self

from dsm_native import attached
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.region import RegionCore
from dsm_native._native.waiting import process_alive, process_self
from dsm_native.exceptions import (
    CounterOverflowError,
    KeyNotFoundError,
    StoreFullError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
)
from dsm_native.health.log import WARNING, get_logger
from dsm_native.health.metrics import CONTENT_TYPE, Sample, exposition, family
from dsm_native.regions.hidden import hidden_region, versioned

if TYPE_CHECKING:
    from dsm_native.cluster.cluster import Cluster

CONTENT_TYPE_LATEST = CONTENT_TYPE
BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)

# ("", name): what it is, as JSON, and when that was said; (name, mark, field, *labels): a number
# that was counted by the definition of that mark.
_REGION = OWN_REGIONS + "counted"
_WHEN = ".when"  # ends the field that tells when a process has changed its own
_FOLDS: dict[str, Callable[[Iterable[float]], float]] = {"sum": sum, "min": min, "max": max}
_MODES = [live + mode for live in ("", "live") for mode in ("mostrecent", "all", *_FOLDS)]
_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL = re.compile(r"(?!__)[a-zA-Z_][a-zA-Z0-9_]*")

_made: weakref.WeakSet[_Metric] = weakref.WeakSet()  # by this process


class _Metric:
    """One metric, or the part of it with certain labels."""

    kind = ""
    reserved: tuple[str, ...] = ()
    zero: str | None = None  # the field whose 0 shows a part that has counted nothing yet

    def __init__(
        self,
        name: str,
        documentation: str,
        labelnames: Iterable[str] = (),
        namespace: str = "",
        subsystem: str = "",
        unit: str = "",
        *,
        cluster: str | None = None,
        registry: object = None,  # of prometheus_client; here the cluster is that
        **more: Any,
    ) -> None:
        name = "_".join(part for part in (namespace, subsystem, name) if part)
        if unit and not name.endswith(f"_{unit}"):
            name += f"_{unit}"
        self.name = name.removesuffix("_total") if self.kind == "counter" else name
        self._labelnames = (labelnames,) if isinstance(labelnames, str) else tuple(labelnames)
        for label in self._labelnames:
            if not _LABEL.fullmatch(label) or label in self.reserved:
                raise UsageError(f"metric {name!r} cannot have a label named {label!r}")
        if not _NAME.fullmatch(self.name):
            raise UsageError(f"a metric's name has letters, digits, '_' and ':', so not {name!r}")
        self._cluster = cluster
        self._labelvalues: tuple[str, ...] = ()
        self._about = [documentation, self.kind, list(self._labelnames), more]
        self._mark, self._made = _mark_of(self._about), time.time()
        self._opened: list[RegionCore] = []  # once, for all labels
        self._used: dict[tuple[str, ...], bool] = {} if self._labelnames else {(): False}
        _made.add(self)

    def labels(self, *labelvalues: Any, **labelkwargs: Any) -> Self:
        """The part with these labels: all of them, in order or by name."""
        if labelkwargs and not labelvalues and set(labelkwargs) == {*self._labelnames}:
            labelvalues = tuple(labelkwargs[name] for name in self._labelnames)
        elif labelkwargs or len(labelvalues) != len(self._labelnames) or not labelvalues:
            raise UsageError(f"metric {self.name!r} has the labels {self._labelnames}, all needed")
        return self._part(tuple(str(value) for value in labelvalues))

    def _part(self, labelvalues: tuple[str, ...]) -> Self:
        part = type(self).__new__(type(self))
        part.__dict__.update(self.__dict__, _labelvalues=labelvalues)
        self._used.setdefault(labelvalues, False)
        return part

    def _show_unused(self) -> None:
        """A series begins at 0, or Prometheus' `rate` would miss what it counts first."""
        for labelvalues, used in self._used.copy().items():
            if not used:
                part = self._part(labelvalues)
                part._region()
                if self.zero is not None:
                    part._add(self.zero, 0)

    def remove(self, *labelvalues: Any) -> None:
        """Forgets the part with these labels, for all processes."""
        part = self.labels(*labelvalues)
        region = part._region()
        self._used.pop(part._labelvalues, None)
        for key in region:
            if key[0] == self.name and key[3:] == part._labelvalues:
                with suppress(KeyNotFoundError):
                    region.delete(key)

    def _region(self) -> RegionCore:
        if len(self._labelvalues) != len(self._labelnames):
            raise UsageError(f"metric {self.name!r} needs .labels({', '.join(self._labelnames)})")
        if not self._opened or self._opened[0].handle.closed:
            region = _metrics_of(attached.only(self._cluster, f"metric {self.name!r}"))
            self._define(region)
            self._opened[:] = [region]
        self._used[self._labelvalues] = True
        return self._opened[0]

    def _define(self, region: RegionCore) -> None:
        """Says what the metric is, unless somebody has said so later. What was counted by another
        definition goes."""
        while True:
            known, version = versioned(region, ("", self.name))
            told: list[Any] = json.loads(known) if version else [*self._about, 0.0]
            *about, made = told
            changed = _mark_of(about) != self._mark
            if made >= self._made:
                if changed:
                    _warn("metric %r has a newer definition: this one is ignored", self.name)
                return
            try:
                region.put(
                    ("", self.name), json.dumps([*self._about, self._made]), if_version=version
                )
                break
            except VersionConflictError:
                pass
        if changed:
            _warn("metric %r has a new definition, and counts from zero", self.name)
            for key in region:
                if key[0] == self.name and key[1] != self._mark:
                    with suppress(KeyNotFoundError):
                        region.delete(key)

    def _key(self, field: str) -> tuple[str | int, ...]:
        return self.name, self._mark, field, *self._labelvalues

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_opened": [], "_used": {}}

    def _add(self, field: str, amount: float) -> None:
        region, key = self._region(), self._key(field)
        amount = float(amount)
        if amount.is_integer() and abs(amount) < 1 << 63:
            try:
                region.add(key, int(amount))
                return
            except (ValueTypeError, CounterOverflowError):  # it is a float, or becomes one
                pass
        while True:
            value, version = versioned(region, key, 0)
            try:
                region.put(key, value + amount, if_version=version)
                return
            except VersionConflictError:  # somebody else was faster
                pass


class Counter(_Metric):
    """Only grows."""

    kind, zero = "counter", ""

    def inc(self, amount: float = 1) -> None:
        """Adds. UsageError (a ValueError) below 0."""
        if not amount >= 0 or math.isinf(amount):
            raise UsageError(f"counters only grow, so not by {amount!r}")
        self._add("", amount)

    @contextmanager
    def count_exceptions(self, exception: Any = Exception) -> Iterator[None]:
        """Counts what the block, or the decorated function, raises of that class."""
        try:
            yield
        except exception:
            self.inc()
            raise


class Gauge(_Metric):
    """Goes up and down.

    One number for all processes. With multiprocess_mode "sum", "min", "max" or "all" (by the label
    `pid`) each has its own, and that of them is told. With "live" before these or "mostrecent" only
    the living count: what a killed worker had under way does not stay for ever.
    """

    kind = "gauge"

    def __init__(self, *arguments: Any, multiprocess_mode: str = "mostrecent", **more: Any) -> None:
        if multiprocess_mode not in _MODES:
            raise UsageError(f"multiprocess_mode is one of {_MODES}, not {multiprocess_mode!r}")
        self.reserved = ("pid",) if multiprocess_mode.endswith("all") else ()
        super().__init__(*arguments, mode=multiprocess_mode, **more)
        self._mode = multiprocess_mode
        self.zero = "" if multiprocess_mode == "mostrecent" else None

    def _field(self) -> str:
        """The one that is about to be changed."""
        field = "" if self._mode == "mostrecent" else "{}.{}".format(*process_self())
        if self._mode == "livemostrecent":
            self._region().put(self._key(field + _WHEN), time.monotonic())
        return field

    def inc(self, amount: float = 1) -> None:
        """Adds."""
        self._add(self._field(), amount)

    def dec(self, amount: float = 1) -> None:
        """Subtracts."""
        self._add(self._field(), -amount)

    def set(self, value: float) -> None:
        """Sets it, whatever others have added."""
        self._region().put(self._key(self._field()), float(value))

    def set_to_current_time(self) -> None:
        """Sets it to the seconds since the epoch."""
        self.set(time.time())

    @contextmanager
    def track_inprogress(self) -> Iterator[None]:
        """One more while the block, or the decorated function, runs."""
        self.inc()
        try:
            yield
        finally:
            self.dec()

    @contextmanager
    def time(self) -> Iterator[None]:
        """Sets it to the seconds that the block, or the decorated function, takes."""
        with _timed(self.set):
            yield


class Histogram(_Metric):
    """How often which values were observed, by upper bounds."""

    kind, zero = "histogram", "sum"
    reserved = ("le",)

    def __init__(self, *arguments: Any, buckets: Iterable[float] = BUCKETS, **more: Any) -> None:
        self._bounds = [float(bound) for bound in buckets]
        if self._bounds[-1:] == [math.inf]:
            self._bounds.pop()
        if not self._bounds or self._bounds != sorted(set(self._bounds)):
            raise UsageError(f"buckets must be rising numbers, not {buckets!r}")
        super().__init__(*arguments, buckets=self._bounds, **more)

    def observe(self, amount: float) -> None:
        """Counts one value."""
        place = sum(not amount <= bound for bound in self._bounds)
        self._add(str(place), 1)
        self._add("sum", amount)

    @contextmanager
    def time(self) -> Iterator[None]:
        """Observes the seconds that the block, or the decorated function, takes."""
        with _timed(self.observe):
            yield


@contextmanager
def _timed(tell: Callable[[float], None]) -> Iterator[None]:
    started = time.perf_counter()
    try:
        yield
    finally:
        tell(time.perf_counter() - started)


# ---- telling them --------------------------------------------------------------------------------


def _mark_of(about: list[Any]) -> int:
    """Tells definitions apart, whatever their documentation says."""
    return zlib.crc32(json.dumps(about[1:]).encode())


def _metrics_of(cluster: Cluster) -> RegionCore:
    return hidden_region(cluster._handle, _REGION)


def generate_latest(cluster: Cluster | None = None) -> bytes:
    """All metrics of the cluster's programs, and its own figures (`dsm_…`), for Prometheus.

    What a view of a web application returns, with CONTENT_TYPE_LATEST. cluster: default, the one
    that this process has open.
    """
    if cluster is None:
        cluster = attached.only(None, "generate_latest()")
    meant = attached.meant()
    for metric in list(_made):
        if cluster.name == metric._cluster or (metric._cluster is None and meant == [cluster.name]):
            with suppress(StoreFullError):  # then the other figures are needed most
                metric._show_unused()
    text = exposition(cluster.stats())
    if _REGION in cluster._handle.region_numbers():
        text += "".join(_families(_metrics_of(cluster)))
    return text.encode()


def _families(region: RegionCore) -> Iterator[str]:
    definitions: dict[str, Any] = {}
    values: dict[tuple[str, int], dict[tuple[str, ...], dict[str, float]]] = {}
    for key in region:
        value = region.get(key)
        if value is None:
            continue
        if not key[0]:
            definitions[key[1]] = json.loads(value)[:-1]
            continue
        name, mark, field, *labels = key
        values.setdefault((name, mark), {}).setdefault(tuple(labels), {})[field] = value
    for name, about in sorted(definitions.items()):
        text, kind, labelnames, more = about
        samples: list[Sample] = []
        parts = values.get((name, _mark_of(about)), {} if labelnames else {(): {}})
        for given, fields in sorted(parts.items()):
            mode = more.get("mode", "sum")
            for field in [*fields] if mode.startswith("live") else ():
                if not process_alive(*map(int, field.split(".")[:2])):
                    del fields[field]
                    with suppress(KeyNotFoundError):  # two may be asked at once
                        region.delete((name, _mark_of(about), field, *given))
            labels_of = dict(zip(labelnames, given, strict=True))
            if kind == "histogram":
                samples += _histogram(labels_of, fields, more["buckets"])
            elif fields or mode.endswith("sum"):
                samples += _folded(labels_of, fields, mode.removeprefix("live"))
        yield family(name, kind, text, samples)


def _folded(labels: dict[str, str], fields: dict[str, float], mode: str) -> list[Sample]:
    if mode in _FOLDS:
        return [("", labels, _FOLDS[mode](fields.values()))]
    if mode == "all":  # of processes that had the same pid, the latest
        owners = sorted((*map(int, field.split(".")), value) for field, value in fields.items())
        latest = {str(pid): value for pid, _, value in owners}
        return [("", {**labels, "pid": pid}, value) for pid, value in latest.items()]
    told = [(fields.get(own + _WHEN, 0), fields[own]) for own in fields if _WHEN not in own]
    return [("", labels, max(told)[1])] if told else []


def _histogram(
    labels: dict[str, str], fields: dict[str, float], bounds: list[float]
) -> list[Sample]:
    samples: list[Sample] = []
    count = 0.0
    for place, bound in enumerate([*bounds, math.inf]):
        count += fields.get(str(place), 0)
        le = "+Inf" if math.isinf(bound) else repr(bound)
        samples.append(("_bucket", {**labels, "le": le}, count))
    return [*samples, ("_count", labels, count), ("_sum", labels, fields.get("sum", 0.0))]


def _warn(message: str, *arguments: object) -> None:
    if logger := get_logger(WARNING):
        logger.warning(message, *arguments)
