"""The parser of the `dsm` command, and its smaller subcommands."""

from __future__ import annotations

import argparse
import sys
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._base.printable import escape_controls
from dsm_native._cluster.cluster import Cluster, visit
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import parse_path
from dsm_native._tools.cli import checkpoints, completion, inspection, objects, removal
from dsm_native._tools.cli.output import emit
from dsm_native._tools.cli.syntax import parse_duration
from dsm_native.exceptions import UsageError

INTERRUPTED = 130  # 128 + SIGINT, as in shells


def _stop(arguments: argparse.Namespace) -> int:
    from dsm_native._tools.cli import service

    left = service.stop(arguments.name, not arguments.no_checkpoint)
    lines = [f"{arguments.name}: node process {pid} did not exit within 5 s" for pid in left]
    emit(
        arguments, {"stopped": arguments.name, "left": left}, lines or [f"{arguments.name} stopped"]
    )
    return 1 if left else 0


def _start(arguments: argparse.Namespace) -> int:
    from dsm_native._tools.cli import service

    path, interval = arguments.checkpoint_path, arguments.checkpoint_interval
    if (arguments.foreground or path is not None) and len(arguments.names) > 1:
        option = "--foreground" if arguments.foreground else "--checkpoint-path"
        raise UsageError(
            f"cannot start {arguments.name}: {option} takes one name; run it once per cluster"
        )
    if path is None and arguments.data_dir is None and (arguments.restore or interval is not None):
        raise UsageError(
            f"cannot start {arguments.name}: --restore and --checkpoint-interval need a directory; "
            "pass --checkpoint-path or --data-dir"
        )
    if path is not None and interval is None:
        interval = 60.0

    def ready(name: str) -> None:
        emit(arguments, {"ready": name}, [f"READY {name}"])

    settings = (arguments.nodes, arguments.replication_factor, arguments.foreground)
    service.start(
        arguments.name,
        *settings,
        ready,
        checkpoint_path=path,
        checkpoint_interval=interval,
        restore=arguments.restore,
        data_dir=arguments.data_dir,
    )
    return 0


def _trace(arguments: argparse.Namespace) -> int:
    from dsm_native._store.regions.consensus import ConsensusRegion
    from dsm_native._store.regions.trace import chart

    with visit(arguments.name, writes=False) as cluster:
        if arguments.region not in cluster.regions:
            raise UsageError(
                f"cluster {cluster.name!r} has no region {arguments.region!r}; see `dsm stat`"
            )
        region = cluster.region(arguments.region)
        if not isinstance(region, ConsensusRegion):
            raise UsageError(
                f"cannot trace region {arguments.region!r}: it has no protocol and thus no "
                f"messages; name a consensus region"
            )
        seen = []
        try:
            for message in region.trace(arguments.seconds):
                emit(arguments, message, [str(message)])
                if arguments.svg:
                    seen.append(message)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    if arguments.svg:
        with open(parse_path("--svg", arguments.svg), "w", encoding="utf-8") as file:
            file.write(chart(seen, f"{arguments.name}, region {arguments.region}"))
    return 0


def _top(arguments: argparse.Namespace) -> int:
    from dsm_native._tools.cli import top

    with visit(arguments.name, writes=False) as cluster:
        try:
            top.run(cluster, arguments)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    return 0


def _dashboard(arguments: argparse.Namespace) -> int:
    with visit(arguments.name, writes=False) as cluster:
        url = cluster.dashboard(arguments.port).url
        emit(arguments, {"url": url}, [url])
        try:
            while not cluster.closed:
                time.sleep(0.2)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    return 0


def _metrics(arguments: argparse.Namespace) -> int:
    from dsm_native.prometheus import generate_latest

    with visit(arguments.name, writes=False) as cluster:
        lines = generate_latest(cluster).decode().split("\n")[:-1]  # a label may contain "\r"
    samples = [line.rpartition(" ") for line in lines if not line.startswith("#")]
    # The text format has no escapes for control characters, so their backslash is escaped too.
    escaped = (escape_controls(line, "\\\\") for line in lines)
    emit(arguments, {name: float(value) for name, _, value in samples}, escaped)
    return 0


def _demo(arguments: argparse.Namespace) -> int:
    from dsm_native._tools.cli import demo

    return demo.run(arguments)


def _bench(arguments: argparse.Namespace) -> int:
    """Print a few quick measurements. `make bench` compares with other libraries."""
    from dsm_native._tools.cli import costs

    with Cluster(nodes=arguments.nodes) as cluster:
        for call, ns in costs.figures(cluster):
            emit(arguments, {"call": call, "ns": ns}, [f"{call:24}{ns:10,.0f} ns"])
    return 0


def _chaos(arguments: argparse.Namespace) -> int:
    from dsm_native._tools import chaos

    requested = [kind for kind in chaos.INJURIES if getattr(arguments, kind)]
    settings = {
        name: value
        for name in ("seconds", "nodes", "replication_factor", "rounds", "gap", "seed")
        if (value := getattr(arguments, name)) is not None
    }
    if requested:
        settings["kinds"] = tuple(requested)
    plan = chaos.Plan(name=arguments.name, **settings)
    report = chaos.run(plan, lambda line: emit(arguments, {"fault": line}, [line]))
    emit(arguments, report, "\n".join(report.lines()).split("\n"))
    return 1 if not report.good else INTERRUPTED if report.interrupted else 0


def _completion(arguments: argparse.Namespace) -> int:
    text = completion.script(build_parser(), arguments.shell)
    emit(arguments, text, [text], raw=True)
    return 0


def _add_chaos(commands: Any, common: argparse.ArgumentParser) -> None:
    chaos = commands.add_parser(
        "chaos", parents=[common], help="inject faults under load and check the results"
    )
    chaos.add_argument(
        "name", nargs="?", help="a cluster created with faults=True (default: a new one)"
    )
    chaos.add_argument("--seconds", type=parse_duration, help="how long to run (default: 10)")
    for kind, text in (
        ("kill", "kill nodes and clients with SIGKILL"),
        ("stop", "pause nodes with SIGSTOP, briefly or until they are detected"),
        ("corrupt", "flip bits in segments"),
        ("unlink", "delete segment files"),
        ("add", "add nodes"),
        ("remove", "remove nodes"),
        ("links", "cut and slow links; each region is checked at its consistency level"),
    ):
        chaos.add_argument(f"--{kind}", action="store_true", help=text)
    chaos.add_argument("--rounds", type=int, help="stop after this number of faults")
    chaos.add_argument(
        "--gap", type=parse_duration, help="mean seconds between faults (default: 0.15)"
    )
    chaos.add_argument("--nodes", type=int, help="nodes of a new cluster (default: 3)")
    chaos.add_argument(
        "--replication-factor",
        type=int,
        help="replicas in a new cluster (default: 2, or 1 with one node)",
    )
    chaos.add_argument("--seed", type=int, help="repeat the random choices of an earlier run")
    chaos.set_defaults(run=_chaos)


class _Version(argparse.Action):
    """Prints the version, which is looked up only on request."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import dsm_native

        print(f"dsm {dsm_native.__version__}", flush=True)
        parser.exit()


def _add_command(
    commands: Any,
    common: argparse.ArgumentParser,
    name: str,
    run: Callable[[argparse.Namespace], int],
    text: str,
    names: str | None = None,
) -> argparse.ArgumentParser:
    command: argparse.ArgumentParser = commands.add_parser(
        name, parents=[common], help=text, description=text
    )
    command.set_defaults(run=run)
    if names:
        plural = names == "+"
        command.add_argument("names" if plural else "name", nargs="+" if plural else None,
                             metavar="name", help="the name of a cluster")  # fmt: skip
    return command


def _add_viewers(commands: Any, common: argparse.ArgumentParser) -> None:
    add = partial(_add_command, commands, common)
    add("ls", inspection.ls, "list this user's clusters")
    add("stat", inspection.stat, "show nodes, objects, their memory, and processes", "+")
    objects.add_commands(commands, common)
    top = add("top", _top, "show nodes, tasks, pins and memory, live", "1")
    top.add_argument("--once", action="store_true", help="print one table and exit")
    top.add_argument(
        "--interval",
        type=parse_duration,
        default=1.0,
        metavar="SECONDS",
        help="time between updates (default: 1)",
    )
    dashboard = add(
        "dashboard", _dashboard, "serve the dashboard on 127.0.0.1 and print its link", "1"
    )
    dashboard.add_argument(
        "--port", type=int, help="the port to listen on (default: any free port)"
    )
    add("metrics", _metrics, "print all metrics in the Prometheus text format", "1")


def _add_operations(commands: Any, common: argparse.ArgumentParser) -> None:
    add = partial(_add_command, commands, common)
    start = add("start", _start, "start clusters that run until they are stopped", "+")
    start.add_argument(
        "--nodes",
        type=int,
        help="start this many node processes now (default: start them with the first task)",
    )
    start.add_argument("--replication-factor", type=int, help="replicas of each object")
    start.add_argument(
        "--foreground",
        action="store_true",
        help="keep running, and stop the cluster on SIGTERM or Ctrl-C",
    )
    start.add_argument(
        "--data-dir", metavar="DIR", help="save all data in DIR/NAME, and start from there"
    )
    start.add_argument("--checkpoint-path", metavar="DIR", help="save periodically and at the stop")
    start.add_argument(
        "--checkpoint-interval",
        type=parse_duration,
        metavar="S",
        help="seconds between saves (default: 5 with --data-dir, or else 60)",
    )
    start.add_argument(
        "--restore", action="store_true", help="fill a new cluster from its newest good checkpoint"
    )
    stop = add("stop", _stop, "stop clusters and delete their data", "+")
    stop.add_argument("--no-checkpoint", action="store_true", help="omit the final checkpoint")
    clean = add("clean", inspection.clean, "delete what killed processes have left")
    clean.add_argument("--dry-run", action="store_true", help="only list what would be deleted")
    removal.add_commands(add)
    check = add("check", inspection.check, "verify the data of running clusters", "+")
    check.add_argument(
        "--repair", action="store_true", help="repair corrupt data from intact replicas"
    )
    checkpoints.add_commands(commands, common)
    verify = add("verify", inspection.verify, "verify every byte of a checkpoint")
    verify.add_argument("path", help="a checkpoint directory or file")
    trace = add(
        "trace", _trace, "print the messages between the members of a consensus region", "1"
    )
    trace.add_argument("region", help="the name of a consensus region")
    trace.add_argument(
        "--seconds", type=parse_duration, help="how long to listen (default: until Ctrl-C)"
    )
    trace.add_argument("--svg", metavar="FILE", help="write a message-sequence chart to this file")


def _add_trials(commands: Any, common: argparse.ArgumentParser) -> None:
    add = partial(_add_command, commands, common)
    demo = add("demo", _demo, "run a parallel job and kill one of its nodes")
    demo.add_argument("--nodes", type=int, default=4, help="number of nodes (default: 4)")
    demo.add_argument(
        "--height", type=int, default=1600, help="height of the picture in pixels (default: 1600)"
    )
    bench = add("bench", _bench, "measure common calls on this machine")
    bench.add_argument("--nodes", type=int, default=4, help="number of nodes (default: 4)")
    _add_chaos(commands, common)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="dsm", description="Inspect and manage the dsm_native clusters on this machine."
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version and exit")
    common = argparse.ArgumentParser(add_help=False)
    for each, default in ((parser, False), (common, argparse.SUPPRESS)):  # either position
        each.add_argument(
            "--json", action="store_true", default=default, help="print one JSON value per line"
        )
    commands = parser.add_subparsers(dest="command", metavar="command", required=True)

    for add_commands in (_add_viewers, _add_operations, _add_trials):
        add_commands(commands, common)
    shell = _add_command(
        commands, common, "completion", _completion, "print a completion script for a shell"
    )
    shell.add_argument("shell", type=str.lower, choices=completion.SHELLS)
    return parser
