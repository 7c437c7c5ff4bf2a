"""The metric classes, which validate definitions and labels.

_native/regions/series.pyx updates the values.
"""

from __future__ import annotations

import copyreg
import itertools
import json
import math
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

from dsm_native._base.validation import check_name
from dsm_native._native.parsing import as_choice
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.regions.series import SeriesCore
from dsm_native._store import attached
from dsm_native.exceptions import KeyTooLongError, StoreFullError, UsageError
from dsm_native.prometheus import registry as registries
from dsm_native.prometheus import store
from dsm_native.prometheus.samples import Metric, encodable, escape_label_name, escape_name
from dsm_native.prometheus.store import Definition, Labels
from dsm_native.prometheus.trackers import ExceptionCounter, InprogressTracker, Timer

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
_MODES = [live + mode for live in ("", "live") for mode in ("mostrecent", "all", *store.FOLDS)]
_NAME = re.compile(r"[\w:./-]+")  # a scrape shows "_" for what the text format does not allow
_LOCAL_STATE = ("_definition", "_family")  # attributes that are not pickled


class _Family:
    """The state that a metric shares with its children."""

    def __init__(self) -> None:
        self.region: RegionCore | None = None
        self.unstored: list[_Metric] = []  # children that were created while no cluster was open


class _Metric(SeriesCore):
    """A metric, or one of its children with specific label values."""

    kind = ""
    _options: tuple[str, ...] = ()  # that a subclass adds to the definition

    def __init__(
        self,
        name: str,
        documentation: str,
        labelnames: Iterable[str] = (),
        namespace: str = "",
        subsystem: str = "",
        unit: str = "",
        registry: object = None,
        *,
        cluster: str | ClusterLike | None = None,
        **options: Any,
    ) -> None:
        if unknown := [option for option in options if option not in self._options]:
            raise TypeError(
                f"cannot define metric {name!r}: {type(self).__name__}() got an unexpected keyword "
                f"argument {unknown[0]!r}; correct or remove it"
            )
        name = self._full_name(name, namespace, subsystem, unit)
        labels = [labelnames] if isinstance(labelnames, str) else list(labelnames)
        _check_labels(name, labels, self._reserved_labels(name, options))
        fields = [str(documentation), self.kind, labels, options]
        self._set_up(
            Definition(name, fields, time.time()),
            None if cluster is None else check_name(cluster),
            (),
        )
        registries.defined_here.add(self)
        if isinstance(registry, registries.CollectorRegistry) and not registry._reports_all:
            registry.register(self)

    def _full_name(self, name: str, namespace: str, subsystem: str, unit: str) -> str:
        full = "_".join(part for part in (namespace, subsystem, name) if part)
        if self.kind == "counter":
            full = full.removesuffix("_total")
        if unit and self.kind in ("info", "stateset"):
            raise UsageError(f"cannot define metric {full!r}: a {type(self).__name__} has no unit")
        if unit and not full.endswith(f"_{unit}"):
            full += f"_{unit}"
        if not name or not _NAME.fullmatch(full):
            raise UsageError(
                f"cannot define metric {full!r}: the name is invalid; use letters, digits and '_'"
            )
        return escape_name(full)

    def _reserved_labels(self, name: str, options: dict[str, Any]) -> Labels:
        return ()

    def _set_up(self, definition: Definition, cluster: str | None, labelvalues: Labels) -> None:
        self.name = self._name = definition.name
        self._definition, self._cluster, self._labelvalues = definition, cluster, labelvalues
        self._labelnames = tuple(definition.labelnames)
        self._children = {} if self._labelnames and not labelvalues else None
        self._family = _Family()

    # ---- labels ----------------------------------------------------------------------------------

    def _check_values(self, operation: str, values: Labels | None) -> Labels:
        if self._children is None:
            cause = "it has no labels"
        elif values is None or len(values) != len(self._labelnames):
            cause = f"pass exactly the labels {self._labelnames}, by position or by name"
        else:
            return tuple(map(encodable, values))
        raise UsageError(f"cannot call {operation}() on metric {self.name!r}: {cause}")

    def _unlabeled(self) -> Self:
        """Return a parent for this child. `labels` and `remove` on a child act on the parent."""
        parent = type(self).__new__(type(self))
        parent.__dict__.update(self.__dict__)
        parent._set_up(self._definition, self._cluster, ())
        return parent

    def _new_child(self, values: Labels | None) -> Self:
        if self._labelvalues:
            return self._unlabeled()._new_child(values)
        values = self._check_values("labels", values)
        assert self._children is not None
        child: Self
        if values in self._children:  # a value had a lone surrogate
            child = self._children[values]
            return child
        child = type(self).__new__(type(self))
        child.__dict__.update(self.__dict__, _labelvalues=values)
        child._labelnames = self._labelnames
        child = self._children.setdefault(values, child)
        region = self._family.region
        if region is not None and not region._handle.closed:
            child._start_at_zero()
            return child
        self._family.unstored.append(child)
        names = [self._cluster] if self._cluster else attached.default_candidates()
        if len(names) == 1 and attached.find(names[0]) is not None:
            with suppress(StoreFullError):
                self._open_region()
        return child

    def _start_at_zero(self) -> None:
        """Create the series, because `rate()` would otherwise miss its first increase."""
        with suppress(StoreFullError, KeyTooLongError):  # the first update raises these
            self._create()

    def remove(self, *labelvalues: object) -> None:
        """Delete the series that has these label values, for all processes.

        A later update from any process starts the series again from zero.

        Raises:
            UsageError: If the number of values differs from the number of labels.
        """
        if self._labelvalues:
            self._unlabeled().remove(*labelvalues)
            return
        values = self._check_values("remove", tuple(map(str, labelvalues)))
        self._forget([values])
        store.delete(self._open_region(), [self._definition.key(values)])

    def remove_by_labels(self, labels: Mapping[str, object]) -> None:
        """Delete every series that has all the given label values, for all processes.

        Raises:
            UsageError: If the metric does not have one of the labels.
        """
        if self._children is None or not {*labels} <= {*self._labelnames}:
            raise UsageError(
                f"cannot remove series of metric {self.name!r} by {sorted(labels)}: "
                f"its labels are {self._labelnames}"
            )
        wanted = {self._labelnames.index(name): encodable(str(labels[name])) for name in labels}
        if wanted:
            self._remove_if(lambda values: all(values[at] == one for at, one in wanted.items()))

    def clear(self) -> None:
        """Delete all labeled series of the metric, for all processes."""
        if self._children is not None:
            self._remove_if(lambda values: True)

    def _remove_if(self, matches: Callable[[Labels], bool]) -> None:
        self._forget(filter(matches, list(self._children or ())))
        region, prefix = self._open_region(), self._definition.key(())
        store.delete(region, (key for key in region if key[:2] == prefix and matches(key[2:])))

    def _forget(self, series: Iterable[Labels]) -> None:
        assert self._children is not None
        for values in series:
            self._children.pop(values, None)
            registries.gauge_functions.pop((self._cluster, self.name, values), None)

    # ---- the cluster -----------------------------------------------------------------------------

    def _open_region(self) -> RegionCore:
        region = self._family.region
        if region is None or region._handle.closed:
            region = store.open_region(
                attached.only(self._cluster, f"metric {self.name!r}")._handle
            )
            store.define(region, self._definition)
            self._family.region = region
            unstored, self._family.unstored = self._family.unstored, []
            for series in unstored if self._labelnames else [self]:
                series._start_at_zero()
        return region

    def _key(self) -> tuple[Any, ...]:
        if self._children is not None:
            raise UsageError(
                f"cannot update metric {self.name!r}: it has labels; "
                f"call .labels({', '.join(self._labelnames)}) first"
            )
        return self._definition.key(self._labelvalues)

    def _connect(self) -> None:
        key, definition = self._key(), self._definition
        self._bind(self._open_region(), key, definition.width, definition.packed_bounds)

    def _on_new_row(self, region: RegionCore, key: tuple[Any, ...]) -> None:
        store.prune_rows(region, key, self._definition.mode)

    def describe(self) -> list[Metric]:
        """Return the metric's family without samples."""
        return [Metric(self.name, self._definition.documentation, self.kind)]

    def collect(self) -> list[Metric]:
        """Return the metric's family with the current samples of all processes."""
        handle = self._open_region()._handle
        registries.publish_local_state(attached.only(handle.name, f"metric {self.name!r}"))
        return list(store.collect(handle, {self.name}))

    def __repr__(self) -> str:
        return f"dsm_native.prometheus.{type(self).__name__}({self.name})"

    def __reduce__(self) -> tuple[Any, ...]:
        # Stored pickles of earlier releases have these keys too.
        state = {name: value for name, value in vars(self).items() if name not in _LOCAL_STATE}
        state.update(_about=self._definition.fields, _made=self._definition.defined_at)
        return copyreg.__newobj__, (type(self),), state  # type: ignore[attr-defined]

    def _identify_shared(self) -> tuple[Any, ...]:
        """Return what an actor's arguments compare, which excludes the time and the children."""
        return self._cluster, self.name, self._labelnames, self._labelvalues

    def __setstate__(self, state: dict[str, Any]) -> None:
        state = {name: value for name, value in state.items() if name != "_labelnames"}
        definition = Definition(state["name"], state.pop("_about"), state.pop("_made"))
        self.__dict__.update(state)
        self._set_up(definition, state["_cluster"], state["_labelvalues"])


def _check_labels(name: str, labels: list[str], reserved: Labels) -> None:
    used = set(reserved)
    for label in labels:
        escaped = escape_label_name(label) if isinstance(label, str) else ""
        if not escaped or not _NAME.fullmatch(label) or escaped.startswith("__") or escaped in used:
            raise UsageError(
                f"metric {name!r} cannot have a label named {label!r}: the name is invalid, "
                f"reserved or repeated; use a unique name of letters, digits and '_'"
            )
        used.add(escaped)


class Counter(_Metric):
    """A total that only increases, such as the number of requests.

    All metric classes take these arguments.

    Args:
        name: The name of the metric. A counter is reported with the suffix `_total`.
        documentation: The help text.
        labelnames: The names of the labels. Select a series with `labels` before updating it.
        namespace: A prefix of the name.
        subsystem: A second prefix of the name.
        unit: A suffix of the name.
        registry: A `CollectorRegistry` that reports the metric, in addition to `REGISTRY`.
        cluster: The cluster or its name. Defaults to the one that this process has open.

    Raises:
        UsageError: If the name or a label name is invalid.
    """

    kind = "counter"

    def inc(self, amount: float = 1, exemplar: Mapping[str, str] | None = None) -> None:
        """Increase the counter.

        Args:
            amount: The increase.
            exemplar: Ignored, as in the multiprocess mode of `prometheus_client`.

        Raises:
            UsageError: If `amount` is negative or not finite.
        """
        if not 0 <= amount < math.inf:
            raise UsageError(
                f"cannot increase counter {self.name!r} by {amount!r}: the amount must be finite "
                f"and not negative; use a Gauge for a value that can decrease"
            )
        self._add(amount)

    def reset(self) -> None:
        """Set the counter to zero, for all processes."""
        self._reset()

    def count_exceptions(
        self, exception: type[BaseException] | tuple[type[BaseException], ...] = Exception
    ) -> ExceptionCounter:
        """Count the exceptions of a block or of a decorated function, and let them propagate.

        Args:
            exception: The exception class, or a tuple of classes, to count.

        Returns:
            A context manager that is also a decorator.
        """
        return ExceptionCounter(self, exception)


class Gauge(_Metric):
    """A value that goes up and down. See `Counter` for the common arguments.

    Args:
        multiprocess_mode: With the default, "mostrecent", all processes change one number. With
            "sum", "min" or "max", each process has its own number, and a scrape combines them.
            "all" reports each process under the label `pid`. The prefix "live", as in "livesum",
            leaves out dead processes.
    """

    kind = "gauge"
    _options = ("mode",)

    def __init__(self, *arguments: Any, multiprocess_mode: str = "mostrecent", **more: Any) -> None:
        multiprocess_mode = as_choice(multiprocess_mode, _MODES)
        if multiprocess_mode not in _MODES:
            raise UsageError(
                f"cannot define a gauge with multiprocess_mode={multiprocess_mode!r}: "
                f"use one of {', '.join(_MODES)}"
            )
        super().__init__(*arguments, mode=multiprocess_mode, **more)

    def _reserved_labels(self, name: str, options: dict[str, Any]) -> Labels:
        return ("pid",) if options["mode"].endswith("all") else ()

    def inc(self, amount: float = 1) -> None:
        """Increase the gauge by `amount`."""
        self._add(float(amount))

    def dec(self, amount: float = 1) -> None:
        """Decrease the gauge by `amount`."""
        self._add(-float(amount))

    def set(self, value: float) -> None:
        """Set the gauge to `value`."""
        self._set(float(value))

    def set_to_current_time(self) -> None:
        """Set the gauge to the current Unix time in seconds."""
        self.set(time.time())

    def set_function(self, f: Callable[[], float]) -> None:
        """Set the gauge to `f()` whenever this process produces a scrape.

        A scrape from another process reports the latest result. If `f` raises, the error is logged
        and the gauge keeps its value.
        """
        registries.gauge_functions[self._cluster, self.name, self._key()[2:]] = self, f

    def track_inprogress(self) -> InprogressTracker:
        """Raise the gauge by one while a block or a decorated function runs.

        Returns:
            A context manager that is also a decorator.
        """
        return InprogressTracker(self)

    def time(self) -> Timer:
        """Set the gauge to the duration of a block or of a decorated function, in seconds.

        Returns:
            A context manager that is also a decorator.
        """
        return Timer(self, "set")


class _Observer(_Metric):
    def observe(self, amount: float, exemplar: Mapping[str, str] | None = None) -> None:
        """Record one observation.

        Args:
            amount: The observed value, such as a duration in seconds.
            exemplar: Ignored, as in the multiprocess mode of `prometheus_client`.
        """
        self._observe(amount)

    def time(self) -> Timer:
        """Observe the duration of a block or of a decorated function, in seconds.

        Returns:
            A context manager that is also a decorator.
        """
        return Timer(self, "observe")


class Summary(_Observer):
    """The count and the sum of observations. See `Counter` for the arguments."""

    kind = "summary"

    def _reserved_labels(self, name: str, options: dict[str, Any]) -> Labels:
        return ("quantile",)


class Histogram(_Observer):
    """Counts observations in buckets. See `Counter` for the common arguments.

    Args:
        buckets: The upper bounds of the buckets, in increasing order. Infinity is always added.
    """

    kind = "histogram"
    _options = ("buckets",)
    DEFAULT_BUCKETS = (*BUCKETS, math.inf)

    def __init__(
        self, *arguments: Any, buckets: Iterable[float | str] = DEFAULT_BUCKETS, **more: Any
    ) -> None:
        bounds = [float(bound) for bound in buckets]
        if bounds[-1:] == [math.inf]:
            bounds.pop()
        if not bounds or not all(a < b for a, b in itertools.pairwise([*bounds, math.inf])):
            raise UsageError(
                f"cannot define a histogram with buckets={buckets!r}: "
                f"pass at least one bound below infinity, in strictly increasing order"
            )
        super().__init__(*arguments, buckets=bounds, **more)

    def _reserved_labels(self, name: str, options: dict[str, Any]) -> Labels:
        return ("le",)


class Info(_Metric):
    """Constant text, such as a version, reported as labels. See `Counter` for the arguments."""

    kind = "info"

    def info(self, val: Mapping[str, str]) -> None:
        """Replace the reported labels, for all processes.

        Args:
            val: The label names and their values.

        Raises:
            UsageError: If a key is not a valid label name or is one of the metric's labels, or if
                a value is None.
        """
        _check_labels(self.name, [*self._labelnames, *val], ())
        if None in val.values():
            raise UsageError(f"cannot set info {self.name!r}: a value is None; pass strings")
        # A member of a string enumeration is reported by its value, which `str` may not return.
        text = json.dumps({k: v if isinstance(v, str) else str(v) for k, v in val.items()})
        self._open_region().put(self._key(), text)


class Enum(_Metric):
    """One state out of a fixed set. See `Counter` for the common arguments.

    Args:
        states: The possible states. The first one is the initial state.
    """

    kind = "stateset"
    _options = ("states",)

    def __init__(self, *arguments: Any, states: Iterable[str] | None = None, **more: Any) -> None:
        names = [encodable(str(state)) for state in states or ()]
        if not names or len(set(names)) < len(names):
            raise UsageError(f"cannot define an Enum with states={names}: pass distinct states")
        super().__init__(*arguments, states=names, **more)

    def _reserved_labels(self, name: str, options: dict[str, Any]) -> Labels:
        return (escape_label_name(name),)

    def state(self, state: str) -> None:
        """Set the state, for all processes.

        Raises:
            UsageError: If `state` is not one of the metric's states.
        """
        states, name = self._definition.options["states"], encodable(str(state))
        if name not in states:
            raise UsageError(f"cannot set {self.name!r} to {state!r}: use one of {states}")
        self._set(states.index(name))
