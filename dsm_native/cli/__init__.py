"""The command `dsm`: look at clusters, change single objects, end clusters, sweep up, show off.

Every command exits with 0 if all is well, 1 if it found a problem, 2 for wrong usage, 130 if Ctrl-C
ended it before its time, 141 if whoever read its output has gone. With several names it goes on
after an error, and exits with the worst status. `--json` prints one JSON value per line.
"""

from __future__ import annotations

import argparse
import io
import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from dsm_native.cli import checkpoints, completion, inspection, objects
from dsm_native.cli.output import tell
from dsm_native.cluster.cluster import Cluster, visit
from dsm_native.exceptions import DSMError, UsageError

INTERRUPTED = 130  # as shells have it: 128 and SIGINT
PIPE_CLOSED = 141  # … and SIGPIPE


def _stop(arguments: argparse.Namespace) -> int:
    from dsm_native.cli import service

    left = service.stop(arguments.name)
    lines = [f"{arguments.name}: node process {pid} did not exit within 5 s" for pid in left]
    tell(
        arguments, {"stopped": arguments.name, "left": left}, lines or [f"{arguments.name} stopped"]
    )
    return 1 if left else 0


def _start(arguments: argparse.Namespace) -> int:
    from dsm_native.cli import service

    if arguments.foreground and len(arguments.names) > 1:
        raise UsageError(f"{arguments.name} is not started: --foreground takes one name")

    def ready(name: str) -> None:
        tell(arguments, {"ready": name}, [f"READY {name}"])

    settings = (arguments.nodes, arguments.replication_factor, arguments.foreground)
    service.start(arguments.name, *settings, ready)
    return 0


def _trace(arguments: argparse.Namespace) -> int:
    from dsm_native.regions.agreed import ConsensusRegion
    from dsm_native.regions.trace import chart

    with visit(arguments.name) as cluster:
        if arguments.region not in cluster.regions:
            raise UsageError(f"the cluster has no region {arguments.region!r}")
        region = cluster.region(arguments.region)
        if not isinstance(region, ConsensusRegion):
            raise UsageError(
                f"region {arguments.region!r} has no protocol, so there are no messages"
            )
        seen = []
        try:
            for message in region.trace(arguments.seconds):
                tell(arguments, message, [str(message)])
                if arguments.svg:
                    seen.append(message)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    if arguments.svg:
        with open(arguments.svg, "w", encoding="utf-8") as file:
            file.write(chart(seen, f"{arguments.name}, region {arguments.region}"))
    return 0


def _top(arguments: argparse.Namespace) -> int:
    from dsm_native.cli import top

    with visit(arguments.name) as cluster:
        try:
            top.run(cluster, arguments)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    return 0


def _dashboard(arguments: argparse.Namespace) -> int:
    with visit(arguments.name) as cluster:
        url = cluster.dashboard(arguments.port).url
        tell(arguments, {"url": url}, [url])
        try:
            while not cluster.closed:
                time.sleep(0.2)
        except KeyboardInterrupt:
            print(file=sys.stderr)
    return 0


def _metrics(arguments: argparse.Namespace) -> int:
    from dsm_native.prometheus import generate_latest

    with visit(arguments.name) as cluster:
        lines = generate_latest(cluster).decode().split("\n")[:-1]  # a label may contain "\r"
    samples = [line.rpartition(" ") for line in lines if not line.startswith("#")]
    tell(arguments, {name: float(value) for name, _, value in samples}, lines)
    return 0


def _demo(arguments: argparse.Namespace) -> int:
    from dsm_native.cli import demo

    return demo.run(arguments)


def _bench(arguments: argparse.Namespace) -> int:
    """The most telling figures; `make bench` measures them beside the peers."""
    from dsm_native.cli import costs

    with Cluster(nodes=arguments.nodes) as cluster:
        for call, ns in costs.figures(cluster):
            tell(arguments, {"call": call, "ns": ns}, [f"{call:24}{ns:10,.0f} ns"])
    return 0


def _chaos(arguments: argparse.Namespace) -> int:
    from dsm_native import chaos

    asked = [kind for kind in chaos.INJURIES if getattr(arguments, kind)]
    settings = {
        name: value
        for name in ("seconds", "nodes", "replication_factor", "rounds", "gap", "seed")
        if (value := getattr(arguments, name)) is not None
    }
    if asked:
        settings["kinds"] = tuple(asked)
    plan = chaos.Plan(name=arguments.name, **settings)
    report = chaos.run(plan, lambda line: tell(arguments, {"fault": line}, [line]))
    tell(arguments, report, report.lines())
    return 1 if not report.good else INTERRUPTED if report.interrupted else 0


def _completion(arguments: argparse.Namespace) -> int:
    text = completion.script(_parser(), arguments.shell)
    tell(arguments, text, [text])
    return 0


def _add_chaos(commands: Any, common: argparse.ArgumentParser) -> None:
    chaos = commands.add_parser(
        "chaos", parents=[common], help="inject faults under a recorded load, and judge"
    )
    chaos.add_argument("name", nargs="?", help="a cluster made with faults=True; default: its own")
    chaos.add_argument("--seconds", type=float, help="of load and faults, default 10")
    for kind, text in (
        ("kill", "SIGKILL of nodes and clients"),
        ("stop", "SIGSTOP of nodes, for a moment or until they are found"),
        ("corrupt", "flip bits in segments"),
        ("unlink", "remove segments' files"),
        ("add", "add nodes"),
        ("remove", "remove nodes"),
        ("links", "cut and slow links; each region is judged by its own level"),
    ):
        chaos.add_argument(f"--{kind}", action="store_true", help=text)
    chaos.add_argument("--rounds", type=int, help="end after so many faults")
    chaos.add_argument("--gap", type=float, help="mean seconds between faults, default 0.15")
    chaos.add_argument("--nodes", type=int, help="of its own cluster, default 3")
    chaos.add_argument(
        "--replication-factor", type=int, help="of its own cluster, default 2, or 1 with one node"
    )
    chaos.add_argument("--seed", type=int, help="repeats a run's draws")
    chaos.set_defaults(run=_chaos)


class _Version(argparse.Action):
    """The package is imported when it is asked for."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import dsm_native

        print(f"dsm {dsm_native.__version__}", flush=True)
        parser.exit()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="dsm", description="Clusters of shared objects on this machine."
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version and end")
    common = argparse.ArgumentParser(add_help=False)
    for each, default in ((parser, False), (common, argparse.SUPPRESS)):  # before it, or after
        each.add_argument(
            "--json", action="store_true", default=default, help="print one JSON value per line"
        )
    commands = parser.add_subparsers(dest="command", metavar="command", required=True)

    def add(
        name: str, run: Callable[[argparse.Namespace], int], text: str, names: str | None = None
    ) -> argparse.ArgumentParser:
        command: argparse.ArgumentParser = commands.add_parser(name, parents=[common], help=text)
        command.set_defaults(run=run)
        if names:
            plural = names == "+"
            command.add_argument("names" if plural else "name", nargs="+" if plural else None,
                                 metavar="name")  # fmt: skip
        return command

    add("ls", inspection.ls, "running clusters of this user")
    add("stat", inspection.stat, "nodes, regions, queues, locks and processes of a cluster", "+")
    objects.add_commands(commands, common)
    top = add("top", _top, "nodes, tasks, rates, pins, memory, live", "1")
    top.add_argument("--once", action="store_true", help="print one table and end")
    top.add_argument("--interval", type=float, default=1.0, metavar="SECONDS")
    dashboard = add("dashboard", _dashboard, "a live page on 127.0.0.1; prints its link", "1")
    dashboard.add_argument("--port", type=int, help="default: any free one")
    add("metrics", _metrics, "all figures in Prometheus' text format", "1")
    start = add("start", _start, "make clusters that stay until they are stopped", "+")
    start.add_argument("--nodes", type=int, help="node processes; default: when tasks come")
    start.add_argument("--replication-factor", type=int)
    start.add_argument("--foreground", action="store_true", help="end it with this process")
    add("stop", _stop, "end clusters, detached or not", "+")
    add("clean", inspection.clean, "delete all clusters that no process is attached to")
    check = add("check", inspection.check, "verify clusters' segments while they run", "+")
    check.add_argument("--repair", action="store_true", help="repair what replicas still tell")
    checkpoints.add_commands(commands, common)
    verify = add("verify", inspection.verify, "read a checkpoint and check every byte of it")
    verify.add_argument("path", help="a directory of checkpoints, or a file with a stream")
    trace = add("trace", _trace, "messages of an agreed region's members", "1")
    trace.add_argument("region")
    trace.add_argument("--seconds", type=float, help="default: until Ctrl-C")
    trace.add_argument("--svg", metavar="FILE", help="draw them as a message-sequence chart")
    demo = add("demo", _demo, "a job on all processors, a worker killed on the way")
    demo.add_argument("--nodes", type=int, default=4)
    demo.add_argument("--height", type=int, default=1600, help="lines of its picture")
    demo.add_argument("--files", type=int, help="index so many source files instead of drawing")
    bench = add("bench", _bench, "a few figures of this machine")
    bench.add_argument("--nodes", type=int, default=4)
    _add_chaos(commands, common)
    shell = add("completion", _completion, "a script that completes commands in your shell")
    shell.add_argument("shell", choices=completion.SHELLS)
    return parser


def _run(parsed: argparse.Namespace) -> int:
    """One command for one name; what is wrong is a line on standard error."""
    try:
        return int(parsed.run(parsed))
    except BrokenPipeError:
        raise
    except (DSMError, OSError) as error:
        text = error.args[0] if isinstance(error, KeyError) and error.args else error
        print(f"dsm {parsed.command}: {text}", file=sys.stderr)
        return 2 if isinstance(error, UsageError) else 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Entry point of the command; returns the exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    parsed = argparse.Namespace(command="")
    try:
        _parser().parse_args(arguments, parsed)
        worst = 0
        for name in getattr(parsed, "names", [getattr(parsed, "name", None)]):
            parsed.name = name
            worst = max(worst, _run(parsed))
        return worst
    except BrokenPipeError:
        return PIPE_CLOSED
    except KeyboardInterrupt:
        print(f"dsm {parsed.command}: interrupted", file=sys.stderr)
        return INTERRUPTED
    finally:
        try:
            print(end="", flush=True)
        except OSError:  # Python would complain once more as it ends
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
