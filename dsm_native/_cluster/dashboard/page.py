"""Renders the page: a frame that is sent once, and parts that are sent again when they change.

Names that users chose are escaped here, by `_table` and its callers. The style and the script are
inline, so the page loads nothing else.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

from dsm_native._base.printable import escape_markup, format_size
from dsm_native._cluster.dashboard.history import History
from dsm_native._cluster.dashboard.stream import Stream, line, outages_of
from dsm_native._native import steady_time as time
from dsm_native._store.health.metrics import LOCK_NAME_MAX
from dsm_native._store.health.stats import (
    lag_text,
    lifetime_text,
    pids_text,
    rank_channels,
    rank_objects,
    rank_uses,
    repairs_text,
    saving_text,
    state_text,
    ttl_text,
)

UNBROKEN_CHARACTERS_MAX = 16
ROWS_MAX = 12

STYLE = """
:root { color-scheme: light dark; --paper: #fbfbf9; --card: #fff; --ink: #23282d; --soft: #6d757d;
  --line: #e3e5e3; --idle: #f3f4f2; --short: #a9b4bd; --red: #d65a4f; --good: #3a7d5b;
  --c0: #4878a8; --c1: #6aa58c; --c2: #c9a24b; --c3: #8a75b0; --c4: #5fa3b8; --c5: #3f5f7f;
  --c6: #8f9f4f; --c7: #2f8080 }
@media (prefers-color-scheme: dark) { :root { --paper: #16191c; --card: #1e2226; --ink: #dfe3e6;
  --soft: #8f989f; --line: #2e3439; --idle: #23282c; --short: #56616a; --red: #e5564c;
  --good: #6cb892; --c0: #5d8fc2; --c1: #6fb096; --c2: #cfac5c; --c3: #9c88c4; --c4: #6cb1c6;
  --c5: #9db8d6; --c6: #a0b05f; --c7: #3f9d9d } }
* { box-sizing: border-box }
body { margin: 0 auto; max-width: 1180px; padding: 20px 24px 40px; background: var(--paper);
  color: var(--ink); font: 14px/1.45 system-ui, "DejaVu Sans", sans-serif }
header { display: flex; align-items: baseline; gap: 12px; margin: 4px 0 16px }
h1 { font-size: 20px; font-weight: 600; margin: 0 } h2 { font-size: 13px; font-weight: 600;
  margin: 0 0 8px; color: var(--soft) }
.soft, caption, .none { color: var(--soft) } .bad { color: var(--red) } .good { color: var(--good) }
#tiles, #tables { display: grid; gap: 14px }
#tiles { grid-template-columns: repeat(auto-fit, minmax(150px, 1fr)) }
#tables { grid-template-columns: repeat(auto-fit, minmax(440px, 1fr)); align-items: start }
section, .tile { background: var(--card); border: 1px solid var(--line); border-radius: 8px;
  padding: 12px 16px; min-width: 0 } section { margin-top: 14px } #tables section { margin: 0 }
#tables { margin-top: 14px }
.tile b { display: block; font-size: 21px; font-weight: 600; font-variant-numeric: tabular-nums }
.tile svg { display: block; width: 100%; height: 26px; margin-top: 4px }
polyline { fill: none; stroke: var(--c0); stroke-width: 1.5; vector-effect: non-scaling-stroke }
#stream > svg { display: block; width: 100% } svg text { fill: var(--soft); font-size: 11px }
svg .lane { fill: var(--ink); font-size: 12px } .tick { stroke: var(--line) } text.tick {
  stroke: none } .idle { fill: var(--idle) } .short { fill: var(--short) }
.waits { fill: var(--card); opacity: .55 } .dead { fill: var(--red) }
.running { fill: var(--short) } .legend .waits { fill: var(--c0); opacity: .45 }
.failed { stroke: var(--red); stroke-width: 4 }
.c0 { fill: var(--c0) } .c1 { fill: var(--c1) } .c2 { fill: var(--c2) } .c3 { fill: var(--c3) }
.c4 { fill: var(--c4) } .c5 { fill: var(--c5) } .c6 { fill: var(--c6) } .c7 { fill: var(--c7) }
.legend { display: flex; flex-wrap: wrap; gap: 4px 16px; margin-top: 8px; font-size: 12px;
  color: var(--soft) } .legend svg { width: 10px; height: 10px; margin-right: 5px }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums }
th { text-align: left; font-weight: 500; color: var(--soft); font-size: 12px }
th, td { padding: 3px 10px 3px 0; border-top: 1px solid var(--line); vertical-align: top;
  white-space: nowrap } th, td.long { white-space: normal } td.long { overflow-wrap: anywhere }
tr:first-child th { border: 0 }
progress { width: 100%; min-width: 100px; height: 8px; accent-color: var(--c0) }
body.lost #stream, body.lost #tiles, body.lost #tables { opacity: .45 }
"""

# The stream is paused under the pointer, so that a bar's tooltip can be read.
SCRIPT = """
const source = new EventSource("events" + location.search);
const state = document.getElementById("state");
source.onmessage = event => {
  document.body.classList.remove("lost");
  for (const [id, html] of Object.entries(JSON.parse(event.data))) {
    const part = document.getElementById(id);
    if (!part.matches("#stream:hover")) part.innerHTML = html;
  }
};
source.addEventListener("end", () => {
  source.close();
  document.body.classList.add("lost");
  state.textContent = "has ended";
});
source.onerror = () => {
  document.body.classList.add("lost");
  state.textContent = "no connection to the process that serves this page";
};
"""


def frame(name: str, nonce: str, parts: dict[str, str]) -> str:
    """Return the whole page as it is before the first event."""
    title = escape_markup(name)
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>{title} · dsm</title>
<meta name="viewport" content="width=device-width"><link rel="icon" href="data:,">
<style nonce="{nonce}">{STYLE}</style></head><body>
<header><h1>{title}</h1><span id="state" class="soft">{parts["state"]}</span></header>
<div id="tiles">{parts["tiles"]}</div>
<section><h2>Tasks</h2><div id="stream">{parts["stream"]}</div></section>
<div id="tables">{parts["tables"]}</div>
<script nonce="{nonce}">{SCRIPT}</script></body></html>
"""


class Page:
    """Renders a history."""

    def __init__(self) -> None:
        self._stream = Stream()

    def parts(self, history: History) -> dict[str, str]:
        """Return the HTML of each part by the id of its element."""
        now, stats = history.now, history.stats
        outages = outages_of(history.failures, time.time() - time.monotonic(), now)
        return {
            "state": _state(stats),
            "tiles": _tiles(history),
            "stream": self._stream.draw(history.lanes, now, outages) + self._legend(history),
            "tables": self._cards(history),
        }

    def _cards(self, history: History) -> str:
        """Render the tables in a fixed order, so that none moves while it is read."""
        stats = history.stats
        cards = [
            ("Failures", _failures(history)),
            ("Progress by function", _progress(history)),
            ("Time by function, last 30 seconds", self._functions(history)),
            ("Shared memory by use", _memory(stats)),
            ("Largest objects", _largest(stats)),
            ("Actors", _actors(stats)),
            ("Detached tasks", _detached_tasks(stats)),
            ("Caches", _caches(stats)),
            ("Channels", _channels(stats)),
            ("Nodes", _nodes(stats)),
            ("Locks", _locks(stats)),
            ("Queues", _queues(stats)),
            ("Largest regions", _regions(stats)),
            ("Replicas", _copies(stats)),
            ("Open views", _pins(stats)),
        ]
        return "".join(f"<section><h2>{title}</h2>{body}</section>" for title, body in cards)

    def _legend(self, history: History) -> str:
        names = list(
            dict.fromkeys(bar.name for lane in history.lanes.values() for bar in lane.bars)
        )
        entries = [(f"c{self._stream.colour(name)}", name) for name in names[:ROWS_MAX]]
        entries += [("short", "short or running tasks"), ("idle", "idle")]
        entries += [
            ("waits", "pale: waiting for a lock, I/O or a CPU"),
            ("dead", "failed task or dead node"),
        ]
        return (
            '<div class="legend">'
            + "".join(
                f'<span><svg viewBox="0 0 1 1"><rect class="{kind}" width="1" height="1"/></svg>'
                f"{escape_markup(name)}</span>"
                for kind, name in entries
            )
            + "</div>"
        )

    def _functions(self, history: History) -> str:
        found: dict[str, list[Any]] = {}
        for lane in history.lanes.values():
            for bar in lane.bars:
                found.setdefault(bar.name, []).append(bar)
        rows = []
        for name, bars in found.items():
            total = sum(bar.end - bar.start for bar in bars)
            waited = sum((bar.end - bar.start) * bar.waited for bar in bars) / (total or 1)
            rows.append((total, name, len(bars), total / len(bars), waited))
        return _table(
            ("function", "tasks", "mean time", "waiting"),
            [
                (name, f"{number:,}", _seconds(each), f"{waited:.0%}")
                for _, name, number, each, waited in sorted(rows, reverse=True)
            ],
            "No task took a millisecond or more.",
        )


def _state(stats: dict[str, Any]) -> str:
    kind, taken = lifetime_text(stats), f"uses {format_size(stats['shm_bytes'])} of /dev/shm"
    if saving := stats["checkpoints"]:
        taken += f" · {escape_markup(saving_text(saving))}"
    return f"{stats['replication_factor']} replicas of each object · {kind} · {taken}"


def _tiles(history: History) -> str:
    nodes = history.stats["nodes"].values()
    alive = sum(node["state"] == "alive" for node in nodes)
    running = sum(node["tasks_running"] for node in nodes)
    queued = sum(node["tasks_queued"] for node in nodes)
    queued += sum(function.unsent for function in history.functions.values())
    rate = history.rates[-1][1] if history.rates else 0.0
    unstarted = all(state_text(node) == "unstarted" for node in nodes)
    used, taken, limit = history.memory[-1][1], history.stats["shm_bytes"], history.memory_limit
    limit_text = format_size(limit).replace(" ", "&nbsp;")
    tiles = [
        (
            f"{alive} of {len(nodes)}",
            "nodes alive" + "; the first task starts them" * unstarted,
            "",
        ),
        (f"{rate:,.0f}", "tasks per second", line(history.rates, history.now, "rate")),
        (f"{running:,} + {queued:,}", "tasks running + queued", ""),
        (format_size(used), "stored data", line(history.memory, history.now, "memory")),
        (format_size(taken), f"shared memory, of a limit of {limit_text}", _meter(taken, limit)),
    ]
    for pid, (done, items) in history.maps.items():
        label = f"of {items:,} items mapped by pid {pid}"
        tiles.append((f"{done / items:.0%}", label, _meter(done, items)))
    return "".join(
        f'<div class="tile"><b>{value}</b><span class="soft">{label}</span>{more}</div>'
        for value, label, more in tiles
    )


class _Markup(str):
    """HTML that `_table` must not escape."""


def _meter(value: int, most: int) -> _Markup:
    return _Markup(f'<progress max="{most:d}" value="{value:d}"></progress>')


def _progress(history: History) -> str:
    largest = sorted(history.functions.items(), key=lambda item: item[1].done - item[1].total)
    rows = [
        (name, f"{done:,} of {total:,}", f"{total - done:,}", _meter(done, total))
        for name, (done, total, _unsent) in largest
    ]
    return _table(("function", "done", "remaining", ""), rows, "No task is running or queued.")


def _memory(stats: dict[str, Any]) -> str:
    rows = [(use, format_size(n), _meter(n, stats["shm_bytes"])) for use, n in rank_uses(stats)]
    return _table(("use", "memory", ""), rows, "No memory is in use.")


def _largest(stats: dict[str, Any]) -> str:
    rows = [(name, kind, format_size(count)) for kind, name, count in rank_objects(stats)]
    return _table(("name", "kind", "memory"), rows, "Nothing is stored.")


def _channels(stats: dict[str, Any]) -> str:
    rows = [
        (
            name,
            _number(entry["messages"]),
            _number(entry["history"]),
            ttl_text(entry),
            format_size(count),
        )
        for name, entry, count in rank_channels(stats)
    ]
    heads = ("channel", "messages", "history", "ttl", "memory")
    return _table(heads, rows, "There are no channels.")


def _caches(stats: dict[str, Any]) -> str:
    entries, rows, caches = stats["regions"] | stats["caches"], [], stats["cache_usage"].items()
    for name, usage in sorted(caches, key=lambda item: -item[1]["hits"] - item[1]["misses"]):
        hits, misses, limit = usage["hits"], usage["misses"], "none"
        if usage["maxsize"] is not None:
            limit = f"{usage['maxsize']:,} entries"
        elif usage["max_bytes"] is not None:
            limit = format_size(usage["max_bytes"])
        ratio = f"{hits / (hits + misses):.1%}" if hits + misses else "–"
        rows.append((name, ratio, f"{hits + misses:,}", _number(entries.get(name)), limit))
    return _table(("cache", "hit ratio", "reads", "entries", "bound"), rows, "There are no caches.")


def _nodes(stats: dict[str, Any]) -> str:
    rows = [
        (node, entry["pid"] or "–", state_text(entry), f"{entry['tasks_done']:,}",
         f"{entry['objects']:,}", format_size(entry["used_bytes"]))
        for node, entry in stats["nodes"].items()
    ]  # fmt: skip
    return _table(("node", "pid", "state", "tasks done", "objects", "memory"), rows, "No nodes.")


def _locks(stats: dict[str, Any]) -> str:
    rows = []
    for lock in sorted(stats["locks"], key=lambda lock: -len(lock["waiting"])):
        name = f"{lock['kind']} {lock['name']}"
        if len(name) > LOCK_NAME_MAX:
            name = f"{name[:LOCK_NAME_MAX]}…"
        if lock["region"] is not None:
            name += f" of region {lock['region']}"
        holder = "–" if lock["holder"] is None else _process_names(stats, [lock["holder"]])
        stopped = " (stopped)" if lock["state"] in ("T", "t") else ""
        rows.append((name, holder + stopped, _process_names(stats, lock["waiting"])))
    return _table(("name", "held by", "waiting"), rows, "No lock is held or awaited.")


def _actors(stats: dict[str, Any]) -> str:
    rows = [
        (
            actor["name"] or "(unnamed)",
            actor["class"],
            actor["state"],
            str(actor["pid"] or "–"),
            _number(actor["queued"]),
            _number(actor["restarts"]),
        )
        for actor in stats["actors"]
    ]
    heads = ("actor", "class", "state", "pid", "queued calls", "restarts")
    return _table(heads, rows, "There are no actors.")


def _detached_tasks(stats: dict[str, Any]) -> str:
    tasks = stats["detached_tasks"]
    counts = Counter(f"running {task['function']}()" for task in tasks["running"])
    counts.update({"queued": tasks["queued"], "results stored": tasks["results"]})
    rows = [(state, _number(count)) for state, count in counts.items() if count]
    return _table(("state", "tasks"), rows, "There are no detached tasks.")


def _queues(stats: dict[str, Any]) -> str:
    rows = [
        (
            name,
            _number(entry["length"]),
            _number(entry["unfinished"]),
            _process_names(stats, entry["waiting"]),
        )
        for name, entry in stats["queues"].items()
    ]
    return _table(("queue", "items", "unfinished", "waiting"), rows, "There are no queues.")


def _process_names(stats: dict[str, Any], pids: list[int]) -> str:
    """Name processes, and call nodes what the task stream calls them."""
    return pids_text(pids, {entry["pid"]: f"node {at}" for at, entry in stats["nodes"].items()})


def _regions(stats: dict[str, Any]) -> str:
    largest = sorted(stats["regions"].items(), key=lambda entry: -(entry[1] or 0))
    return _table(("region", "objects"), [(name, _number(n)) for name, n in largest], "No regions.")


def _copies(stats: dict[str, Any]) -> str:
    rows = [
        (
            name,
            entry["consistency"],
            f"node {lag.node}",
            lag_text(lag),
            repairs_text(entry["anti_entropy"]),
        )
        for name, entry in stats["replicated"].items()
        for lag in entry["lag"]
    ]
    return _table(
        ("region", "consistency", "replica", "lag", "anti-entropy"), rows, "No replicated regions."
    )


def _pins(stats: dict[str, Any]) -> str:
    rows = [
        (f"pid {entry['pid']}", entry["kind"], entry["pins"])
        for entry in stats["participants"]
        if entry["pins"]
    ]
    return _table(("process", "kind", "objects retained"), rows, "No view is open.")


def _failures(history: History) -> str:
    rows = [
        ("now", f"pid {failure['pid']}", f"cannot {failure['step']}: {failure['error']}", "–")
        for failure in history.stats["background_failures"]
    ]
    for failure in reversed(history.failures[-ROWS_MAX:]):
        process = failure.member if failure.node is None else f"node {failure.node}"
        how = failure.signal or f"detected by {failure.detected_by}"
        after = "–" if failure.recovery_ms is None else f"{failure.recovery_ms:,.0f} ms"
        at = time.strftime("%H:%M:%S", time.localtime(failure.when))
        rows.append((at, f"{process}, pid {failure.pid}" if failure.pid else process, how, after))
    return _table(("time", "process", "cause", "recovery time"), rows, "No failures.")


def _table(head: Iterable[str], rows: list[Any], nothing: str) -> str:
    """Render a table. Every cell is escaped unless it is `_Markup`."""
    if not rows:
        return f'<span class="none">{nothing}</span>'
    cells = "".join(f"<th>{escape_markup(title)}</th>" for title in head)
    body = "".join("<tr>" + "".join(map(_cell, row)) + "</tr>" for row in rows[:ROWS_MAX])
    more = (
        f'<span class="soft">and {len(rows) - ROWS_MAX} more</span>' if len(rows) > ROWS_MAX else ""
    )
    return f"<table><tr>{cells}</tr>{body}</table>{more}"


def _cell(value: object) -> str:
    """Only long text may wrap, or it would squeeze the numbers beside it onto several lines."""
    text = value if isinstance(value, _Markup) else escape_markup(str(value))
    is_long = len(re.sub("<.*?>", "", text)) > UNBROKEN_CHARACTERS_MAX
    return f'<td class="long">{text}</td>' if is_long else f"<td>{text}</td>"


def _number(value: int | None) -> str:
    return "–" if value is None else f"{value:,}"


def _seconds(value: float) -> str:
    return f"{value:.2f} s" if value >= 1 else f"{value * 1000:.1f} ms"
