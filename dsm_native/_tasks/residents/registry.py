"""Records and starts residents: the processes of actors, and the keepers of detached tasks.

A resident has no fixed parent. Any process that finds it dead starts a successor, and then enters
that successor into the record with a compare-and-swap. The loser of a race kills its child. A child
runs nothing until the record names it, and enters itself if its parent was killed before doing so.
At most one live process therefore serves a record, wherever any process is killed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import pickle
import signal
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.lifetime.unit import F_OFD_SETLKW, SIGNAL_SPREAD_S, file_lock
from dsm_native._base.threads import Thread
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._base.workers.restart import describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import decide_restart
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.nodes.launch import command, make_absolute, python_path, start_process
from dsm_native._tasks.nodes.lifetimes import ensure_guard
from dsm_native._tasks.nodes.status import ExitWatch, Process, identify_process
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native._tasks.nodes.strays import kill_strays
from dsm_native._tasks.residents.storage import swap, use_headroom
from dsm_native._tasks.shipping import import_guard
from dsm_native.exceptions import DSMError, StoreFullError

RECORDS = OWN_REGIONS + "residents"  # key -> Resident as a tuple
LAUNCHES = OWN_REGIONS + "launches"  # Resident.launch_key -> the pickle of a Launch
PROGRESS = OWN_REGIONS + "actor progress"  # see actor_records.py
PROGRAM = "dsm_native.resident_main"
KEEPER = "keeper:"  # the start of a keeper's key
EXITS_RETAINED = 8

NO_PROCESS: Process = (0, 0)


class Settings(NamedTuple):
    """The options of `Cluster.actor` that may change when its process is replaced."""

    task_timeout: float | None = None
    max_pending: int | None = None
    overlap: bool = False


class Successor(NamedTuple):
    """The process that constructs an actor's next object while the present one serves."""

    definition: tuple[str, ...]
    settings: Settings
    requester: Process
    requested_at: float
    process: Process = NO_PROCESS
    is_ready: bool = False
    failure: tuple[bytes, str] | None = None

    @property
    def launch_key(self) -> str:
        """The key of its launch, or "" if it has failed."""
        return self.definition[0] if self.definition else ""

    def with_failure(self, failure: tuple[bytes, str]) -> Successor:
        """Return this entry after a failure. Its definition is no longer needed."""
        return self._replace(definition=(), failure=failure)


class Resident(NamedTuple):
    """The record of one actor or keeper."""

    id: str  # unlike the key, an actor's id is never reused
    title: str = ""  # the name of an actor's class
    creator: Process = NO_PROCESS  # set if the resident ends with that process
    process: Process = NO_PROCESS
    starts: int = 0
    failed_starts: int = 0  # the starts since a process was last ready
    failure: tuple[bytes, str] | None = None  # of its constructor, from `outcomes.failure`
    started_at: float = 0.0  # or the time of that failure
    exits: tuple[tuple[int, int], ...] = ()  # the latest pids, each with its exit status
    # The keys of an actor's launch and constructor call, if they differ from `id`.
    definition: tuple[str, ...] = ()
    next_definition: tuple[str, ...] = ()  # that of the latest other creator
    restarts: bool = True  # whether a ready process gets a successor when it dies
    outdated: Process = NO_PROCESS  # it gets one anyway, because it is being replaced
    outdated_at: float = 0.0
    has_served: bool = False  # whether any constructor of an actor has returned
    settings: Settings = Settings()
    successor: Successor | None = None
    timeouts: tuple[tuple[int, float, str], ...] = ()  # killed pids, each with its limit and stack

    @property
    def launch_key(self) -> str:
        """The key of the launch. For an actor, it also identifies the process that stored it."""
        return self.definition[0] if self.definition else self.id

    @property
    def constructor_key(self) -> str:
        """The key of an actor's constructor call."""
        return self.definition[1] if self.definition else self.id

    @property
    def data_keys(self) -> set[str]:
        """The keys of all launches and constructor calls that the record needs."""
        return {self.launch_key, self.constructor_key, *self.next_definition, *self.target[0]}

    @property
    def is_replaced(self) -> bool:
        """Whether a successor is starting, or is about to take over."""
        return self.successor is not None and self.successor.failure is None

    @property
    def target(self) -> tuple[tuple[str, ...], Settings]:
        """An actor's definition and settings, as they are once a replacement has succeeded."""
        if self.successor and self.is_replaced:
            return self.successor.definition, self.successor.settings
        return (self.launch_key, self.constructor_key), self.settings

    @property
    def processes(self) -> list[Process]:
        """The latest process, and that of a successor."""
        if self.successor and self.is_replaced:
            return [self.process, self.successor.process]
        return [self.process]

    @property
    def is_outdated(self) -> bool:
        """Whether the latest process must exit, or has done so, for another one."""
        return self.process == self.outdated != NO_PROCESS

    @property
    def is_serving(self) -> bool:
        """Whether an actor's process is ready, and is going to stay."""
        return self.is_ready and not self.is_outdated and process_alive(*self.process)

    @property
    def has_failed(self) -> bool:
        """Whether a constructor has failed, and is not tried again."""
        return self.failure is not None and not (self.restarts and self.has_served)

    @property
    def is_ready(self) -> bool:
        """Whether the latest process has finished starting."""
        return self.starts > 0 and self.failed_starts == 0

    @property
    def is_lost(self) -> bool:
        """Whether an actor's object is gone for good."""
        is_final = self.is_ready and not self.restarts and not self.is_outdated
        return is_final and not process_alive(*self.process)

    def with_process(self, process: Process) -> Resident:
        """Return the record after a start of this process."""
        return self._replace(
            process=process,
            starts=self.starts + 1,
            failed_starts=self.failed_starts + 1,
            started_at=time.monotonic(),
        )

    def with_definition(self, definition: tuple[str, ...], settings: Settings) -> Resident:
        """Return the record of an actor whose process must make way for this definition."""
        return self._replace(
            definition=definition,
            settings=settings,
            next_definition=self.next_definition if definition[0] == self.launch_key else (),
            successor=None,
            outdated=self.process,
            outdated_at=self.outdated_at if self.is_outdated else time.monotonic(),
            failed_starts=0,
            failure=None,
        )

    def with_successor_serving(self) -> Resident:
        """Return the record after its ready successor has taken over."""
        return self.with_process(self.processes[-1])._replace(failed_starts=0, successor=None)

    def find_pause(self) -> float | None:
        """After an exit, return the seconds until the next start, or None to give up."""
        _, gives_up, pause = decide_restart(max(0, self.failed_starts - 1), not self.failed_starts)
        if gives_up and self.failure is None:  # with a failure, an actor keeps trying
            return None
        return max(0.0, self.started_at + pause - time.monotonic())

    def find_timeout(self, pid: int) -> tuple[float, str] | None:
        """Return the limit and the stack of an actor's process, if it was killed for a timeout."""
        return next(((limit, stack) for one, limit, stack in self.timeouts if one == pid), None)

    def find_exit_code(self) -> int | None:
        """Return the latest process's status or negated signal, if that is known."""
        return ExitWatch(self.process).await_code(lambda: dict(self.exits).get(self.process[0]))

    def describe_last_exit(self) -> str:
        """Return the cause of the latest exit, as an addition to an error message."""
        pid, ending = self.process[0], describe_exit(self.find_exit_code())
        return f" (pid {pid}; {ending})" if ending else ""


class Launch(NamedTuple):
    """How to start a resident, and the `NodeEnvironment` that it adopts."""

    command: list[str]
    directory: str
    variables: dict[str, str]
    environment: Any
    definitions: Any = None  # these two describe the code of a named actor (actor_code.py)
    modules: Any = None
    arguments: str = ""  # a digest of its constructor's arguments


def describe_launch(cluster: str, environment: Any, is_nested: bool, **actor: Any) -> bytes:
    """Return the pickled `Launch` of a resident that resembles this process.

    Args:
        cluster: The cluster's name.
        environment: The `NodeEnvironment` that it adopts.
        is_nested: Whether tasks may wait for the resident, so that its own tasks count as nested.
        **actor: The fields of the launch that describe an actor.
    """
    around = [name for name in import_guard.enclosing() if name != cluster]
    variables = {
        **os.environ,
        "PYTHONPATH": python_path(environment.path),
        import_guard.WITHIN: ":".join(around + [cluster] * is_nested),
    }
    words = [*command()[:-1], PROGRAM]
    return pickle.dumps(Launch(words, make_absolute(""), variables, environment, **actor), 5)


def is_in_use(handle: Handle) -> bool:
    """Return whether the cluster has ever had a resident."""
    return LAUNCHES in handle.region_numbers()


def read(handle: Handle, key: str) -> tuple[Resident | None, int]:
    """Return a record and its version, or (None, 0)."""
    fields, version = versioned(cached_region(handle, RECORDS), key)
    return None if fields is None else Resident(*fields), version


def read_all(handle: Handle) -> dict[str, Resident]:
    """Return all records by key."""
    records = {key: read(handle, key)[0] for key in cached_region(handle, RECORDS)}
    return {key: record for key, record in records.items() if record is not None}


def write(handle: Handle, key: str, version: int, record: Resident | None) -> bool:
    """Replace or delete a record that has this version. Return whether that happened."""
    records = cached_region(handle, RECORDS)
    return use_headroom(handle, swap, records, key, version, record and tuple(record))


def update_own(handle: Handle, key: str, **changes: Any) -> bool:
    """In a resident, change its record. Return False if the record no longer names it."""
    while True:
        record, version = read(handle, key)
        if record is None or record.process != process_self():
            return False
        if write(handle, key, version, record._replace(**changes)):
            return True


def claim(handle: Handle, key: str, launch_key: str) -> bool:
    """In a new resident, make sure that the record names it. Return False if it must exit."""
    while True:
        record, version = read(handle, key)
        if record is None and key.startswith(KEEPER):
            record = Resident(launch_key)
        if record is None or process_self() in record.processes:
            return record is not None
        successor = record.successor
        if successor and (successor.launch_key, successor.process) == (launch_key, NO_PROCESS):
            successor = successor._replace(process=process_self())
            if write(handle, key, version, record._replace(successor=successor)):
                return True
            continue
        if record.launch_key != launch_key or record.has_failed:
            return False
        if process_alive(*record.process) or record.is_lost or (successor and successor.is_ready):
            return False
        if write(handle, key, version, record.with_process(process_self())):
            return True


def may_restart(handle: Handle, record: Resident, is_awaited: bool) -> bool:
    """Return False while this unit stops. After a SIGTERM, first wait for a stop to show."""
    if not may_start(handle, is_awaited):
        return False
    if record.process != NO_PROCESS and record.find_exit_code() == -signal.SIGTERM:
        time.sleep(SIGNAL_SPREAD_S)
    return may_start(handle, is_awaited)


def start(
    handle: Handle, key: str, record: Resident, version: int, on_exit: Callable[[], object]
) -> None:
    """Start a process for a record that has no live one, without waiting until it is ready.

    A keeper inherits a lock that keeps the cluster alive from this call on. A thread reaps the
    process and then calls `on_exit`.

    Raises:
        OSError: If no process can be started.
        StoreFullError: If the record does not fit.
    """
    data = cached_region(handle, LAUNCHES).get(record.launch_key)
    if data is None or process_alive(*(read(handle, key)[0] or record).process):
        return  # another process has just removed or started the resident
    ensure_guard(handle, starts=True)
    process = identify_process(
        _spawn(handle, pickle.loads(data), key, record.id, record.launch_key)
    )
    follow_up: Callable[[], object] | None = on_exit
    try:
        if process[1]:  # otherwise the child enters itself
            write(handle, key, version, record.with_process(process))
        current, _ = read(handle, key)
        if (
            current is not None
            and process not in current.processes
            and process_alive(*current.process)
        ):
            kill(process)
    except StoreFullError:
        kill(process)
        follow_up = None  # the next round of upkeep tries again
        raise
    finally:
        arguments = handle, key, process[0], follow_up
        Thread(_reap, arguments, name="dsm resident reaper", writes=False).start()


def start_successor(
    handle: Handle, key: str, actor_id: str, launch_key: str, on_exit: Callable[[], object]
) -> Process:
    """Start a process for an actor's successor. Return NO_PROCESS if its launch is gone."""
    if (data := cached_region(handle, LAUNCHES).get(launch_key)) is None:
        return NO_PROCESS
    process = identify_process(_spawn(handle, pickle.loads(data), key, actor_id, launch_key))
    arguments = handle, key, process[0], on_exit
    Thread(_reap, arguments, name="dsm resident reaper", writes=False).start()
    return process


def _spawn(handle: Handle, launch: Launch, key: str, resident_id: str, launch_key: str) -> int:
    """Start the process. It shares no file or terminal with this one, which it may outlive."""
    words = launch.command
    if not os.path.exists(words[0]):  # a deploy has removed the interpreter
        words = [*command()[:-1], PROGRAM]
    words = [*words, handle.name, key.encode().hex(), resident_id, launch.directory]
    with contextlib.ExitStack() as opened:
        locks = []
        if key.startswith(KEEPER):
            with open(f"{FOLDER}/{control_of(handle.name)}", "rb") as control:
                # A copy, because the file may have the number of a closed standard stream.
                locks.append(fcntl.fcntl(control, fcntl.F_DUPFD_CLOEXEC, 3))
            opened.callback(os.close, locks[0])
            file_lock(locks[0], F_OFD_SETLKW, fcntl.F_RDLCK)
        words.append(str(locks[0]) if locks else launch_key)
        child = start_process(words, launch.variables, locks, has_session=True, has_output=False)
    child.returncode = 0  # `_reap` waits for it
    return child.pid


def _reap(handle: Handle, key: str, pid: int, on_exit: Callable[[], object] | None) -> None:
    """Record the exit status before reaping, so that callers can read it at all times."""
    with contextlib.suppress(ChildProcessError):  # a server may reap all of its children
        ended: Any = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        code = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
        with contextlib.suppress(DSMError):  # errors then lack the cause
            _record_exit(handle, key, pid, code)
        os.waitid(os.P_PID, pid, os.WEXITED)
    kill_strays()
    if on_exit is not None:
        on_exit()


def _record_exit(handle: Handle, key: str, pid: int, code: int) -> None:
    while True:
        record, version = read(handle, key)
        if record is None:
            return
        exits = (*record.exits, (pid, code))[-EXITS_RETAINED:]
        if write(handle, key, version, record._replace(exits=exits)):
            return


def kill(process: Process) -> None:
    """Kill a resident and the programs that it has started."""
    if process_alive(*process):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process[0], signal.SIGKILL)
