"""`dsm checkpoint`, `dsm restore` and `dsm unsaved`: save a cluster, and start from the result."""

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


def _list_doubtful(path: str) -> dict[str, str]:
    """Return the permits whose values are in doubt, by the names of their caches."""
    from dsm_native._store.cache.contents import ENTRIES
    from dsm_native._store.checkpoints.chain import opened
    from dsm_native._store.checkpoints.frames import REGIONS, begin_of
    from dsm_native._store.checkpoints.pending import find_pending
    from dsm_native._store.checkpoints.permits import is_in_doubt, name_permit

    with opened(find_pending(path) or path) as (reader, *_):
        begin_of(reader)
        tables = [reader.text(frame) for frame in reader.all() if frame.kind == REGIONS]
    regions = [one["name"] for table in tables for one in table if one.get("flushed") is False]
    caches = [region.removeprefix(ENTRIES) for region in regions]
    permits = {cache: name_permit(reader.name, reader.file, cache) for cache in caches}
    return {cache: permit for cache, permit in permits.items() if is_in_doubt(permit)}


def unsaved(arguments: argparse.Namespace) -> int:
    """Decide whether a start loads the write-back values that a checkpoint has in doubt."""
    from dsm_native._store.checkpoints.directory import path_of
    from dsm_native._store.checkpoints.permits import mark_obsolete, renew_permit

    permits = _list_doubtful(path_of(arguments.path))
    for permit in permits.values():
        (renew_permit if arguments.apply else mark_obsolete)(permit)
    action = "applies" if arguments.apply else "discards"
    lines = [f"the next start {action} the unsaved values of cache {name!r}" for name in permits]
    result = {"applied" if arguments.apply else "discarded": [*permits]}
    emit(arguments, result, lines or [f"{arguments.path} has no unsaved values in doubt"])
    return 0


def add_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    """Add the commands to the parser of `dsm`."""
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

    deciding = commands.add_parser(
        "unsaved", parents=[common], help="apply or discard the write-back values of a checkpoint"
    )
    deciding.add_argument("path", help="a checkpoint directory or file")
    choice = deciding.add_mutually_exclusive_group(required=True)
    choice.add_argument(
        "--apply", action="store_true", help="the next start writes them to the backing store"
    )
    choice.add_argument("--discard", action="store_true", help="the next start drops them")
    deciding.set_defaults(run=unsaved)
