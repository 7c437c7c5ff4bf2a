"""Commands that remove one kind of object: actors, detached tasks, channels and cache entries.

Each continues after a target that it cannot remove, and then exits with status 1. None creates an
object or imports the application's code.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Collection
from typing import Any, cast

from dsm_native._cluster.cluster import visit
from dsm_native._native.caches.cache import PRESENT
from dsm_native._native.cluster.census import list_records
from dsm_native._store.cache.contents import Contents
from dsm_native._store.cache.notifications import Notifier
from dsm_native._store.cache.writes import forget
from dsm_native._tools.cli.output import emit, emit_error
from dsm_native._tools.cli.syntax import parse_key
from dsm_native.exceptions import KeyNotFoundError


def _remove_each(
    arguments: argparse.Namespace, targets: list[Any], verb: str, remove: Callable[[Any], str]
) -> int:
    """Call `remove`, which returns "" or the reason for its failure, and return the exit status."""
    count = 0
    for target in targets:
        if reason := remove(target):
            emit_error(arguments, reason)
        else:
            count += 1
    emit(arguments, {verb: count}, [])
    return int(count != len(targets))


def _find_name(text: str, names: Collection[str]) -> str | None:
    """Accept a name as it is, or quoted as by `dsm stat`. An argument cannot contain NUL."""
    name = text if text in names else parse_key(text)
    return name if isinstance(name, str) and name in names else None


def stop_actors(arguments: argparse.Namespace) -> int:
    """Stop actors by name, or by process id."""
    from dsm_native._native.waiting import process_alive
    from dsm_native._tasks.residents import actor_records, registry

    def stop(text: str) -> str:
        if (name := _find_name(text, keys)) is None:
            return f"there is no actor {'with pid ' * arguments.pid}{text!r}; see `dsm stat`"
        actor_records.remove(handle, keys[name], records[keys[name]].id)
        return ""

    with visit(arguments.name) as cluster:
        handle, keys = cluster._handle, {}
        records = registry.read_all(handle) if registry.is_in_use(handle) else {}
        for key, record in records.items():
            if arguments.pid:
                if not key.startswith(registry.KEEPER) and process_alive(*record.process):
                    keys[str(record.process[0])] = key
            elif key.startswith(actor_records.NAMED):
                keys[key.removeprefix(actor_records.NAMED)] = key
        return _remove_each(arguments, arguments.actors, "stopped", stop)


def cancel_tasks(arguments: argparse.Namespace) -> int:
    """Cancel detached tasks, and interrupt those that are running."""
    from dsm_native._tasks.residents.detached import find_task

    def cancel(task_id: str) -> str:
        try:
            future = find_task(cluster._handle, task_id, watch=False)
            is_cancelled = future.interrupt(arguments.force)
        except KeyNotFoundError:
            return f"there is no detached task {task_id!r}; see `dsm stat`"
        return "" if is_cancelled else f"cannot cancel task {task_id}: it has already finished"

    with visit(arguments.name) as cluster:
        return _remove_each(arguments, arguments.tasks, "cancelled", cancel)


def delete_channels(arguments: argparse.Namespace) -> int:
    """Delete channels with their messages."""
    from dsm_native._store.sync.channels import open_channel

    def delete(text: str) -> str:
        if (name := _find_name(text, names)) is None:
            return f"there is no channel {text!r}; see `dsm stat`"
        open_channel(cluster._handle, name).delete()
        names.remove(name)
        return ""

    with visit(arguments.name) as cluster:
        names = {name for _, kind, name, _ in list_records(cluster._handle) if kind == "channel"}
        return _remove_each(arguments, arguments.channels, "deleted", delete)


class _Invalidator(Contents):
    """Drops the entries of a cache without knowing its backing store."""

    def _start(self) -> None:
        """Leave the cache's maintenance to the processes that have its settings."""

    def _notify(self, kind: str, key: Any) -> None:
        Notifier(self).notify(kind, key)

    def invalidate(self, key: Any) -> str:
        """Act as `Cache.invalidate`. Return "", or the reason why no value was dropped."""
        entry = self._entry(key)
        if not forget(cast("Any", self), key):
            return (
                f"cannot delete key {key!r} of cache {self.name!r}: its change is not saved to the "
                "backing store yet; retry after the application has flushed it"
            )
        return "" if entry.state == PRESENT or self._usable(entry) else f"there is no key {key!r}"


def delete_entries(arguments: argparse.Namespace) -> int:
    """Invalidate keys of a cache."""
    with visit(arguments.name) as cluster:
        cache = _Invalidator(cluster._handle, arguments.cache)
        keys = list(map(parse_key, arguments.keys))
        return _remove_each(arguments, keys, "deleted", cache.invalidate)


def add_commands(add: Callable[..., argparse.ArgumentParser]) -> None:
    """Add the parsers of these commands. `dsm delete` has the option for caches."""
    parser = add("delete-channel", delete_channels, "delete channels with their messages", "1")
    parser.add_argument("channels", nargs="+", metavar="channel", help="the name of a channel")
    parser = add("stop-actor", stop_actors, "stop actors and discard their queued calls", "1")
    parser.add_argument("actors", nargs="+", metavar="actor", help="the name of an actor")
    parser.add_argument("--pid", action="store_true", help="take process ids instead of names")
    parser = add("cancel", cancel_tasks, "cancel detached tasks, queued or running", "1")
    parser.add_argument("tasks", nargs="+", metavar="task", help="an id that `dsm stat` shows")
    parser.add_argument(
        "--force", action="store_true", help="kill a worker whose task ignores the interrupt"
    )
