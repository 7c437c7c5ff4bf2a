"""Metric families as plain data, and their text format (version 0.0.4). Uses no shared memory.

The output is that of `prometheus_client`: its series names, label order and number formats.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dsm_native._base.printable import escape_metric
from dsm_native._store.health.log import WARNING, get_logger

_NAME_SUFFIXES = {"counter": "_total", "info": "_info"}
_TEXT_TYPES = {
    "info": "gauge",
    "stateset": "gauge",
    "gaugehistogram": "histogram",
    "unknown": "untyped",
}
_TYPES = ("counter", "gauge", "histogram", "summary", "untyped")
_SEPARATE_SUFFIXES = ("_created", "_gcount", "_gsum")  # the text format lists these as gauges
_NOT_IN_NAME = re.compile(r"^[0-9]|[^a-zA-Z0-9_:]")
_SURROGATE = re.compile("[\ud800-\udfff]")

report_created = False


class Sample(NamedTuple):
    """One line of a scrape."""

    name: str
    labels: dict[str, str]
    value: float
    timestamp: float | None = None
    exemplar: Any = None
    native_histogram: Any = None


@dataclass
class Metric:
    """A metric family: the samples of one metric. Collectors return these."""

    name: str
    documentation: str
    type: str
    unit: str = ""
    samples: list[Sample] = field(default_factory=list)

    def add_sample(
        self, name: str, labels: dict[str, str], value: float, timestamp: float | None = None
    ) -> None:
        """Append a sample to the family.

        Args:
            name: The name of the sample, including any suffix.
            labels: The label names and their values.
            value: The value.
            timestamp: The time in seconds since the epoch, or None for the time of the scrape.
        """
        self.samples.append(Sample(name, labels, value, timestamp))


def enable_created_metrics() -> None:
    """Report the `_created` series of counters, histograms and summaries from this process."""
    global report_created
    report_created = True


def disable_created_metrics() -> None:
    """Do not report `_created` series from this process. This is the default."""
    global report_created
    report_created = False


def warn(message: str, *arguments: object) -> None:
    """Log a warning, if the program has configured logging."""
    if logger := get_logger(WARNING):
        logger.warning(message, *arguments)


def escape_name(name: str) -> str:
    """Replace the characters that a metric name cannot contain with underscores."""
    return _NOT_IN_NAME.sub("_", name)


def escape_label_name(name: str) -> str:
    """Replace the characters that a label name cannot contain with underscores."""
    return escape_name(name).replace(":", "_")


def encodable(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot represent, with U+FFFD."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)


def format_number(number: float) -> str:
    """Format a number as `prometheus_client` does. The text of `le` identifies a series."""
    number = float(number)
    if not math.isfinite(number):
        return "NaN" if math.isnan(number) else "+Inf" if number > 0 else "-Inf"
    text = repr(number)
    if not 1e6 <= number < 1e16:
        return text
    integer, _, fraction = text.partition(".")
    rest = (integer[1:] + fraction).rstrip("0")
    return f"{integer[0]}{'.' if rest else ''}{rest}e+{len(integer) - 1:02d}"


def _format_sample(sample: Sample, names: dict[str, str]) -> str:
    pairs = []
    for label, value in sorted(sample.labels.items()):
        escaped = escape_metric(value, quoted=True)
        if label not in names:
            names[label] = escape_label_name(label)
            if names[label] in ("", "__name__") or [*names.values()].count(names[label]) > 1:
                raise ValueError(f"the label name {label!r} is empty, reserved or repeated")
        pairs.append(f'{names[label]}="{escaped}"')
    labels = f"{{{','.join(pairs)}}}" if pairs else ""
    timestamp = "" if sample.timestamp is None else f" {int(float(sample.timestamp) * 1000)}"
    return f"{labels} {format_number(sample.value)}{timestamp}\n"


def _format_family(metric: Metric) -> tuple[str, set[str]]:
    """Return the text of a family, and all names that it uses."""
    main_name = escape_name(metric.name + _NAME_SUFFIXES.get(metric.type, ""))
    separate = {metric.name + suffix for suffix in _SEPARATE_SUFFIXES}
    names = {name: escape_name(name) for name in {sample.name for sample in metric.samples}}
    if not main_name or "" in names or _TEXT_TYPES.get(metric.type, metric.type) not in _TYPES:
        raise ValueError(f"a name is empty, or the type {metric.type!r} is unknown")
    sections: dict[str, list[str]] = {main_name: []}
    label_names: dict[str, str] = {}
    for sample in metric.samples:
        name = names[sample.name]
        lines = sections.setdefault(name if sample.name in separate else main_name, [])
        lines.append(name + _format_sample(sample, label_names))
    text = []
    for name, lines in sections.items():
        kind = _TEXT_TYPES.get(metric.type, metric.type) if name == main_name else "gauge"
        text += [f"# HELP {name} {escape_metric(metric.documentation)}\n# TYPE {name} {kind}\n"]
        text += lines
    return "".join(text), {main_name, *names.values()}


def format_page(metrics: Iterable[Metric], preamble: str = "") -> bytes:
    """Format a scrape. A family that would make the page invalid is logged and left out."""
    parts = [preamble]
    used = set(re.findall(r"^# TYPE (\S+)", preamble, re.M))
    for metric in metrics:
        try:
            text, names = _format_family(metric)
        except (
            AttributeError,
            TypeError,
            ValueError,
            OverflowError,
        ) as error:  # a custom collector
            warn("cannot report metric %r: %r", getattr(metric, "name", metric), error)
            continue
        if not used.isdisjoint(names):
            warn(
                "cannot report metric %r: another metric has the series %s; rename one of them",
                metric.name,
                min(used & names),
            )
            continue
        used |= names
        parts.append(text)
    return encodable("".join(parts)).encode()
