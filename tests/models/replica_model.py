"""An exhaustive model of how the replicas of a region apply their logs.

A world is a tuple of logs, replicas, replica locks, processes and remaining kills. A writer process
runs a program at its home, and an applier process applies records to one replica. Each step
corresponds to one store in `csrc/replica`, and a process may be killed before any step. The search
tries all interleavings and skips worlds that it has already visited.

    take    acquire the replica's lock
    append  add the record, which commits it
    merge   apply the record to the replica
    mark    record it as applied, and release the lock

`find_violation` checks the invariants. The tests break one of the RULES at a time to show
that the model detects it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

RULES = {
    "the log comes first": "a change goes into the copy before it is in the log",
    "merge before mark": "the copy says that it has applied a record before it has",
    "objects know their stamp": "a record is added again by who goes on after a kill",
    "deletions are remembered": "an older record that comes late brings a key back",
    "answers wait": "a record does not wait for what its writer had seen",
}


class Record(NamedTuple):
    stamp: int
    kind: str  # "put", "delete", "add"
    key: str
    value: Any
    seen: tuple[int, ...]  # how many records of each log its home had applied


class Copy(NamedTuple):
    objects: tuple[tuple[str, Any, int], ...] = ()  # (key, value, stamp); None: deleted
    applied: tuple[int, ...] = ()


class Process(NamedTuple):
    home: int
    program: tuple[tuple[Any, ...], ...]  # the remaining steps; an applier has none
    step: str = "take"
    record: Record | None = None
    log: int = 0
    results: tuple[Any, ...] = ()
    dead: bool = False


class World(NamedTuple):
    logs: tuple[tuple[Record, ...], ...]
    copies: tuple[Copy, ...]
    locks: tuple[int | None, ...]
    processes: tuple[Process, ...]
    kills: int
    clock: int = 0


def _at(items: tuple[Any, ...], index: int, item: Any) -> tuple[Any, ...]:
    return (*items[:index], item, *items[index + 1 :])


class Model:
    """level: "sequential" has one log, the others one for each copy. broken: one of RULES."""

    def __init__(self, level: str, broken: str = "") -> None:
        assert not broken or broken in RULES
        self.level, self.broken, self.met = level, broken, 0

    def start(self, copies: int, writers: list[tuple[int, list[Any]]], kills: int) -> World:
        """One applier for each copy, and these writers: (home, program)."""
        logs = 1 if self.level == "sequential" else copies
        processes = [Process(home, tuple(program)) for home, program in writers]
        processes += [Process(home, ()) for home in range(copies)]
        copy = Copy((), (0,) * logs)
        return World(((),) * logs, (copy,) * copies, (None,) * copies, tuple(processes), kills)

    # ---- one record, one copy ----

    def merged(self, copy: Copy, record: Record) -> Copy:
        """Return the replica after the record. It is unchanged if it has applied the record."""
        objects = {key: (value, stamp) for key, value, stamp in copy.objects}
        value, stamp = objects.get(record.key, (None, 0))
        if record.kind == "add":  # of one log, so records come in order, or again
            if stamp >= record.stamp and self.broken != "objects know their stamp":
                return copy
            objects[record.key] = ((value or 0) + record.value, record.stamp)
        elif stamp < record.stamp:
            objects[record.key] = (record.value, record.stamp)
            if record.kind == "delete" and self.broken == "deletions are remembered":
                del objects[record.key]
        return copy._replace(objects=tuple((key, *found) for key, found in sorted(objects.items())))

    def next_records(self, world: World, home: int) -> Iterator[tuple[int, Record]]:
        """Return the records that the replica may apply now, with their logs.

        Links decide the order.
        """
        copy = world.copies[home]
        for log, records in enumerate(world.logs):
            if copy.applied[log] < len(records):
                record = records[copy.applied[log]]
                waits = self.level == "causal" and self.broken != "answers wait"
                if not waits or all(a >= b for a, b in zip(copy.applied, record.seen, strict=True)):
                    yield log, record

    # ---- steps ----

    def successors(self, world: World) -> Iterator[World]:
        """Every world that is one step away."""
        for index, process in enumerate(world.processes):
            if process.dead:
                continue
            if process.step == "take":
                yield from self._take(world, index, process)
            else:
                yield getattr(self, f"_{process.step}")(world, index, process)
                if world.kills:
                    yield self._killed(world, index, process)

    @staticmethod
    def _killed(world: World, index: int, process: Process) -> World:
        """Remove a killed writer, or replace a killed applier. Its lock is released."""
        locks = tuple(None if holder == index else holder for holder in world.locks)
        writes = index < len(world.processes) - len(world.copies)
        after = process._replace(step="take", record=None, dead=writes)
        processes = _at(world.processes, index, after)
        return world._replace(locks=locks, processes=processes, kills=world.kills - 1)

    def _take(self, world: World, index: int, process: Process) -> Iterator[World]:
        home = process.home
        if process.program and process.program[0][0] == "get":  # takes no lock
            key = process.program[0][1]
            held = {name: value for name, value, _ in world.copies[home].objects}
            results = (*process.results, (key, held.get(key)))
            read = process._replace(program=process.program[1:], results=results)
            yield world._replace(processes=_at(world.processes, index, read))
            return
        if world.locks[home] is not None:
            return
        own = 0 if self.level == "sequential" else home
        following = list(self.next_records(world, home))
        after = [process._replace(step="merge", log=log, record=each) for log, each in following]
        if process.program and own not in [log for log, _ in following]:  # pending ones come first
            early = self.broken == "the log comes first"
            after.append(process._replace(step="merge_early" if early else "append"))
        for each in after:
            locks = _at(world.locks, home, index)
            yield world._replace(locks=locks, processes=_at(world.processes, index, each))

    def _new_record(self, world: World, process: Process) -> Record:
        kind, key, *value = process.program[0]
        seen = world.copies[process.home].applied
        return Record(world.clock + 1, kind, key, value[0] if value else None, seen)

    def _append(self, world: World, index: int, process: Process) -> World:
        record = process.record or self._new_record(world, process)
        log = 0 if self.level == "sequential" else process.home
        logs = _at(world.logs, log, (*world.logs[log], record))
        acknowledged = (*process.results, record)
        process = process._replace(
            step="merge", record=record, log=log, program=process.program[1:], results=acknowledged
        )
        locks = world.locks
        if world.copies[process.home].applied[log] < len(world.logs[log]):
            # Another home was faster with the one log: its record comes first here as well.
            process = process._replace(step="take", record=None)
            locks = _at(locks, process.home, None)
        processes = _at(world.processes, index, process)
        return world._replace(logs=logs, clock=world.clock + 1, processes=processes, locks=locks)

    def _merge_early(self, world: World, index: int, process: Process) -> World:
        record = self._new_record(world, process)
        copies = _at(world.copies, process.home, self.merged(world.copies[process.home], record))
        process = process._replace(step="append", record=record)
        return world._replace(copies=copies, processes=_at(world.processes, index, process))

    def _merge(self, world: World, index: int, process: Process) -> World:
        assert process.record is not None
        copy = world.copies[process.home]
        if self.broken == "merge before mark":
            copy = self._marked(copy, process.log)
        else:
            copy = self.merged(copy, process.record)
        process = process._replace(step="mark")
        copies = _at(world.copies, process.home, copy)
        return world._replace(copies=copies, processes=_at(world.processes, index, process))

    def _mark(self, world: World, index: int, process: Process) -> World:
        assert process.record is not None
        copy = world.copies[process.home]
        if self.broken == "merge before mark":
            copy = self.merged(copy, process.record)
        else:
            copy = self._marked(copy, process.log)
        process = process._replace(step="take", record=None)
        return world._replace(
            copies=_at(world.copies, process.home, copy),
            locks=_at(world.locks, process.home, None),
            processes=_at(world.processes, index, process),
        )

    @staticmethod
    def _marked(copy: Copy, log: int) -> Copy:
        return copy._replace(applied=_at(copy.applied, log, copy.applied[log] + 1))

    # ---- all of them ----

    def ends(self, start: World) -> Iterator[World]:
        """Return the worlds in which no process has a step left.

        `met` counts all visited worlds.
        """
        met, todo = {start}, [start]
        while todo:
            world = todo.pop()
            after = list(self.successors(world))
            if not after:
                yield world
            for each in after:
                if each not in met:
                    met.add(each)
                    todo.append(each)
            self.met = len(met)


def find_violation(world: World) -> str:
    """Return the violated invariant of a quiescent world, or "" if there is none."""
    held = [
        {key: value for key, value, _ in copy.objects if value is not None} for copy in world.copies
    ]
    if any(other != held[0] for other in held):
        return f"copies differ: {held}"
    records = sorted(record for log in world.logs for record in log)
    expected: dict[str, Any] = {}
    for record in records:
        if record.kind == "add":
            expected[record.key] = expected.get(record.key, 0) + record.value
        else:
            expected[record.key] = record.value
    if held[0] != {key: value for key, value in expected.items() if value is not None}:
        return f"the logs say {expected}, the copies {held[0]}"
    for process in world.processes:
        for result in process.results:
            if isinstance(result, Record) and result not in records:
                return f"{result} was acknowledged and is in no log"
    return ""
