"""`dsm checkpoint` and `dsm restore`: save a running cluster, and start one from the result."""

from __future__ import annotations

import argparse
from typing import Any

from dsm_native._base.printable import format_size
from dsm_native._cluster.cluster import visit
from dsm_native._tools.cli.output import emit


def checkpoint(arguments: argparse.Namespace) -> int:
    """Write a checkpoint of a running cluster to a directory."""
    with visit(arguments.name, writes=False) as cluster:
        report = cluster.checkpoint(arguments.directory, full=arguments.full)
    kind = "incremental" if report.incremental else "full"
    line = (
        f"{arguments.name} saved to {arguments.directory}: {kind} checkpoint, "
        f"{report.objects:,} objects, {format_size(report.bytes)}"
    )
    emit(arguments, report, [line])
    return 0


def restore(arguments: argparse.Namespace) -> int:
    """Start a cluster from a checkpoint. It runs until `dsm stop`."""
    from dsm_native._cluster import restore as restoring

    with restoring.restore(
        arguments.directory,
        arguments.nodes,
        arguments.replication_factor,
        arguments.name,
        allow_previous=arguments.allow_previous,
        detach=True,
    ) as cluster:
        nodes = cluster.node_count
    line = f"{arguments.name} restored from {arguments.directory} on {nodes} nodes"
    emit(arguments, {"restored": arguments.name, "nodes": nodes}, [line])
    return 0


def add_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    """Add both commands to the parser of `dsm`."""
    saving = commands.add_parser(
        "checkpoint", parents=[common], help="save a running cluster to a directory"
    )
    saving.add_argument("name", help="the name of the cluster")
    saving.add_argument("directory", help="the checkpoint directory; created if it is missing")
    saving.add_argument("--full", action="store_true", help="write everything, not only changes")
    saving.set_defaults(run=checkpoint)

    loading = commands.add_parser(
        "restore", parents=[common], help="start a cluster from a checkpoint; it runs until stopped"
    )
    loading.add_argument("directory", help="a checkpoint directory or file")
    loading.add_argument("name", help="the name of the cluster")
    loading.add_argument("--nodes", type=int, help="number of nodes (default: as saved)")
    loading.add_argument(
        "--replication-factor", type=int, help="replicas of each object (default: as saved)"
    )
    loading.add_argument(
        "--allow-previous",
        action="store_true",
        help="use an earlier checkpoint if the newest one is corrupt",
    )
    loading.set_defaults(run=restore)
