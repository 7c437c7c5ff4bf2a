"""The node process: `python -m dsm_native.node CLUSTER NODE DESCRIPTOR`.

The process attaches, starts its service thread, marks its slot as ready and runs tasks. It exits
when the control segment says that the cluster has stopped, or when the owner has died and no client
is attached. A node of a detached cluster continues without its owner.

DESCRIPTOR is a socket to the owner. In a cluster without an owner (csrc/node/spawner.h) it is -1,
except for the first node, where it holds the file lock that prevents a second start. With the
prefix "deputy:", it is a socket to the node whose deputy this process is (tasks/deputies.py).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import io
import os
import pickle
import queue
import select
import signal
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.log import warn
from dsm_native._base.threads import Thread, importing
from dsm_native._base.validation import CACHES_TIMEOUT_S, FILES_TIMEOUT_S
from dsm_native._native import open_items
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import Reader, report_restart, watching
from dsm_native._native.cluster.nodes import node_state
from dsm_native._native.replication.custom import drive_custom
from dsm_native._native.tasks.item_pickles import ItemPickler
from dsm_native._native.tasks.mailbox import ERROR, PICKLE, REFUSED, RESULT
from dsm_native._native.tasks.worker_endpoint import (
    WorkerEndpoint,
    discard_c_output,
    flush_c_output,
)
from dsm_native.attached import PRIVATE, clusters, set_current
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.residents import Caretaker
from dsm_native.exceptions import (
    ClosedError,
    ClusterNotFoundError,
    CodeMismatchError,
    CorruptError,
    DSMError,
    UsageError,
)
from dsm_native.health.failures import DEATHS, MISSED, event_of
from dsm_native.nodes import output, releases, subprocesses
from dsm_native.nodes.capture import is_captured
from dsm_native.nodes.lifetimes import RECOVER_FROM, RECOVERY_SOURCE, note_command
from dsm_native.nodes.open_files import complete_at_exit, complete_files, warn_if_incomplete
from dsm_native.nodes.preparation import NodeEnvironment, take_over
from dsm_native.nodes.stopping import may_start
from dsm_native.shipping import definitions, script
from dsm_native.shipping.namespaces import Namespaces
from dsm_native.tasks import garbage, memory_limit, reuse
from dsm_native.tasks.initializers import repeat_initializer
from dsm_native.tasks.nesting import Subtasks, end_at_once
from dsm_native.tasks.outcomes import failure, shorten_failure
from dsm_native.tasks.payloads import CALLS, Payloads
from dsm_native.tasks.spill import SpillFile

if TYPE_CHECKING:
    from dsm_native.tasks.deputies import Deputies

GRACE_S = 0.5  # for the main thread to notice that the cluster has stopped
EXIT_S = 4.0  # for the exit handlers of libraries that tasks have used
FLUSH_S = 1.0  # for the reader of the tasks' output to consume it
IDLE_SLICES = 20
SEND_RETRY_S = 0.01  # between attempts to send answers to a sender that was stopped


Origin = tuple[int, int, int, int]  # identifies a task in the endpoint's answers
Reply = tuple[int, int, bytes]  # the kind of record, the codec and the payload


class TaskRunner:
    """Handles what the compiled endpoint does not: functions, large values, errors, settings."""

    map_argument = staticmethod(reuse.map_argument)

    def __init__(
        self, handle: Handle, node: int, release: releases.Release, relay: Any = None
    ) -> None:
        self.payloads = Payloads(handle)
        self._release = release
        self._environments: dict[int, tuple[Any, NodeEnvironment]] = {}  # by sender, decoded
        # By participant slot, with their settings.
        self._senders: dict[int, tuple[Any, Payloads]] = {}
        self._events = Reader(handle)
        self._caretaker = Caretaker(handle)
        self._deputies: list[Deputies] = []  # the first one is used
        self.endpoint = WorkerEndpoint(handle, node, self, relay)
        self.subtasks = Subtasks(self.endpoint)
        self._environment: tuple[int, bytes] | None = None  # the settings in effect
        # Answers that did not fit into a mailbox.
        self._late: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._starting_postman = threading.Lock()
        self._postman: Thread | None = None
        self._setting_up: dict[int, threading.RLock] = {}  # tasks run in several threads
        # By key, in the order of their runs here or in a deputy: the definition and the seconds.
        self.initializers: dict[int, tuple[Any, float]] = {}
        self.due_initializers: deque[Any] = deque()  # in a deputy, those that its node has sent
        self._repeated: list[Namespaces] = []  # their globals may own resources

    def _environment_of(self, sender: int) -> NodeEnvironment:
        settings, known = self.endpoint.settings[sender], self._environments.get(sender)
        if known is None or known[0] is not settings:
            known = self._environments[sender] = settings, self.payloads.decode(*settings)
        return known[1]

    def _find_mismatch(self, environment: NodeEnvironment, any_installation: bool = False) -> str:
        """A pool's workers serve one program, and keep their state for as long as it runs."""
        if environment.submitter.is_bundled and not getattr(sys, "frozen", False):
            raise CodeMismatchError(
                "cannot run the task: a node cannot import the code of a bundled program; run the "
                "program with Python"
            )
        private = self.endpoint.handle.name.endswith(PRIVATE)
        return "" if private else self._release.admit(environment, any_installation)

    def admit(self, sender: int) -> bool:
        """Return whether to claim a task of another sender. `serve` then reports any error."""
        handle = self.endpoint.handle
        in_main = threading.current_thread() is threading.main_thread()
        with contextlib.suppress(Exception):
            environment = self._environment_of(sender)
            if in_main and self._release.must_wait(environment):
                return False
            if in_main and self._find_mismatch(environment):
                from dsm_native.health.detection import unpacked

                if unpacked(watching(handle))[1] != "none":
                    releases.hand_over(handle.name, self.endpoint.node, environment)
                    self.subtasks.leaving = True
                    for cache in _write_back_caches():
                        cache._leave_saving_to_others()
                    return False
        return True

    def serve(self, sender: int) -> None:
        """Adopt the settings of the sender whose tasks run next."""
        settings = self.endpoint.settings[sender]
        environment = self._environment_of(sender)
        if mismatch := self._find_mismatch(environment, any_installation=True):
            raise CodeMismatchError(
                f"cannot run the task on node {self.endpoint.node} of cluster "
                f"{self.endpoint.handle.name!r}: {mismatch}. The node cannot restart while it runs "
                "another task, with recovery='none', or if /dev/shm is full; submit the task "
                "again, or restart the cluster"
            )
        if settings != self._environment:  # processes of one program usually have equal settings
            _flush()  # an unfinished line belongs to the previous sender
            self._environment = None  # the next step may be interrupted
            take_over(environment)
            self._environment = settings
        while self.due_initializers:  # an interrupted one stays due
            owner, its_settings, (codec, payload, _), seconds = self.due_initializers[0]
            self.endpoint.settings[owner] = its_settings
            self._repeated.append(shared := Namespaces())
            decode = self._payloads_of((owner, 0, 0, 0)).decode
            repeat_initializer(
                functools.partial(shared.initialize, decode, codec, payload), seconds
            )
            open_items.settle(False, False)
            self.due_initializers.popleft()

    def run(self, origin: Origin, codec: int, key: int, value: Any) -> None:
        """Run a task whose function is new or whose arguments are not one small value."""
        try:
            refused = self.load(origin, key)
            if refused:
                self.endpoint.answer(origin, REFUSED, PICKLE, pickle.dumps(refused))
                return
            call = self.endpoint.functions[key]
            if codec >= PICKLE:
                value = self.decode(origin, key, codec, value)
            self.endpoint.function_begins(origin)
            if codec in CALLS:
                args, kwargs = value
                del value
                result = call(*args, **kwargs)
                del args, kwargs
            else:
                result = call(value)
                del value
        except BaseException as error:  # a task's SystemExit is reported like any exception
            self.endpoint.returned()
            self.fail(origin, error)
        else:
            self.endpoint.returned()
            if not self.endpoint.answer_plain(origin, result):
                self.answer(origin, result)

    def delegate(self, origin: Origin, entry: Any, key: int) -> None:
        """Have a deputy run a claimed task, and forward its replies."""
        if not self._deputies:
            with importing:  # most nodes never need one
                from dsm_native.residents.terminations import forget_deputy
                from dsm_native.tasks.deputies import Deputies

            forget = functools.partial(forget_deputy, self.endpoint.handle)
            self._deputies.append(Deputies(self.endpoint, self.subtasks, _serve_as_deputy, forget))
        self._deputies[0].run(origin, entry, key)

    def find_program(self, sender: int) -> str:
        """Identify the program for which a sender works. A deputy reports any error."""
        with contextlib.suppress(DSMError):
            return self._environment_of(sender).submitter.token
        return ""

    def record_initializer(self, key: int, seconds: float) -> None:
        """Note that an initializer has run, and forget those whose executors are gone."""
        defined = self.endpoint.defined
        for known, (definition, _) in self.initializers.copy().items():
            if defined.get(known) is not definition:
                self.initializers.pop(known, None)
        if self.endpoint.relay is not None:
            self.endpoint.relay([key, seconds])
        elif current := defined.get(key):
            self.initializers.setdefault(key, (current, seconds))

    def settle_items(self, is_stopped: bool, has_failed: bool) -> None:
        """Settle the queue items that this thread's task has left open."""
        for name in open_items.settle(is_stopped, has_failed):
            warn(
                "a task has failed between get() and task_done() of queue %r, so its item stays "
                "unfinished until the worker exits; use `with queue.take() as item:` to requeue "
                "it, or call task_done() under `except Exception` to drop it",
                name, once=("open item", name, script.served().process),
            )  # fmt: skip
        for entry in open_items.held.copy().values() if is_stopped else ():
            warn(
                "a task was interrupted while another thread of its worker has an open item of "
                "queue %r, which that thread's next task_done() will acknowledge; use "
                "`with queue.take() as item:` in threads that outlive their task",
                entry[1].name, once=("item of a thread", entry[1].name, script.served().process),
            )  # fmt: skip

    def decode(self, origin: Origin, key: int, codec: int, payload: bytes) -> Any:
        """Decode the arguments of the function with this key."""
        decode, shared = self._payloads_of(origin).decode, self._namespaces(key)
        return shared.load(decode, codec, payload) if shared else decode(codec, payload)

    def load(self, origin: Origin, key: int) -> str:
        """Load the function. Return the initializer's traceback if that failed, or else ''."""
        if key in self.endpoint.functions:
            return ""
        payloads = self._payloads_of(origin)
        codec, payload, setup = self.endpoint.defined[key]
        if setup and setup not in self.endpoint.set_up:
            with self._setting_up.setdefault(setup, threading.RLock()):
                if setup not in self.endpoint.set_up:
                    self.endpoint.set_up[setup] = self._initialize(setup, payloads)
            self._setting_up.pop(setup, None)
        if setup and self.endpoint.set_up[setup]:
            return self.endpoint.set_up[setup]
        shared = self._namespaces(key) or Namespaces()
        self.endpoint.functions[key] = shared.load_function(payloads.decode, codec, payload)
        return ""

    def _namespaces(self, key: int) -> Any:
        """Return the namespaces of the function's initializer, which are cached as its entry."""
        setup = self.endpoint.defined[key][2]
        return setup and self.endpoint.functions[setup]

    def _initialize(self, setup: int, payloads: Payloads) -> str:
        codec, payload, _ = self.endpoint.defined[setup]
        started, timed_count = time.monotonic(), self.subtasks.timed_count
        try:
            shared: Any = Namespaces()
            shared.initialize(payloads.decode, codec, payload)
            # An initializer that uses nothing of the script does not affect how functions are
            # loaded.
            self.endpoint.functions[setup] = shared if shared.shared or shared.classes else None
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and self.endpoint.unwanted():
                raise  # it targets this task; the next one reruns the initializer
            return failure(error)[1]
        open_items.settle(False, False)  # its items belong to the worker, and not to the first task
        if self.subtasks.timed_count == timed_count:  # or each deputy would need another one
            self.record_initializer(setup, time.monotonic() - started)
        return ""

    def _payloads_of(self, origin: Origin) -> Payloads:
        """Return the codec for a task's sender, which knows that sender's temporary file."""
        sender = origin[0]
        settings = self.endpoint.settings.get(sender)
        known = self._senders.get(sender)
        if known is None or known[0] is not settings:
            payloads = Payloads(self.endpoint.handle, sender)
            with contextlib.suppress(DSMError):  # large settings are deleted with their sender
                if settings is not None and (spill := self.payloads.decode(*settings).spill):
                    payloads.spill = SpillFile(*spill)
            known = self._senders[sender] = settings, payloads
        known[1].extension = script.result_extension
        return known[1]

    def answer(self, origin: Origin, result: Any) -> None:
        """Send a result that is not a small plain value."""
        self._send(origin, *self.encode_result(origin, result))

    def fail(self, origin: Origin, error: BaseException) -> None:
        """Send a task's exception."""
        self._send(origin, *self.encode_failure(origin, error))

    def _send(self, origin: Origin, kind: int, codec: int, payload: bytes) -> None:
        if not self.endpoint.answer(origin, kind, codec, payload):
            self.discard(codec, payload)

    def encode_result(self, origin: Origin, result: Any) -> Reply:
        """Return the reply for a result, or for the error that prevents sending it."""
        try:
            payload, codec, _ = self._payloads_of(origin).encode(result)
        except BaseException as error:
            return self.encode_failure(origin, error)
        return RESULT, codec, payload

    def encode_failure(self, origin: Origin, error: BaseException) -> Reply:
        """Return the reply for a task's exception."""
        if isinstance(error, ClosedError) and self.endpoint.handle.closed:
            raise error
        payloads, extension = self._payloads_of(origin), None
        if payloads.extension is not None:
            from dsm_native.shipping.script_globals import explain

            explain(error)
            extension = payloads.extension()
        report = failure(error, extension)
        try:
            payload, codec, _ = payloads.encode(report)
        except (DSMError, MemoryError):  # an error that fits into the mailbox needs no other space
            return ERROR, PICKLE, pickle.dumps(shorten_failure(error, *report), 5)
        return ERROR, codec, payload

    def discard(self, codec: int, payload: bytes) -> None:
        """Delete the stored buffers of a reply that has no receiver."""
        self.payloads.drop(Payloads.keys_of(codec, payload))

    def item_pickler(self, origin: Origin) -> ItemPickler:
        """Return a pickler for the small results of a batch."""
        return self._payloads_of(origin).item_pickler()

    def answer_later(self, *answer: Any) -> None:
        """Queue an answer until the mailbox has space, without blocking."""
        self._late.put(answer)
        with self._starting_postman:  # a second thread would reorder the answers of a batch
            if self._postman is None:
                self._postman = Thread(self._post)
                self._postman.start()

    def _post(self) -> None:
        waiting: dict[Origin, deque[Any]] = {}
        with contextlib.suppress(ClosedError):
            while True:
                with contextlib.suppress(queue.Empty):
                    answer = self._late.get(timeout=SEND_RETRY_S if waiting else None)
                    waiting.setdefault(answer[0], deque()).append(answer)
                for origin, answers in [*waiting.items()]:
                    while answers and self._posted(*answers[0]):
                        answers.popleft()
                    if not answers:
                        del waiting[origin]

    def _posted(self, origin: Origin, kind: int, codec: int, payload: Any) -> bool:
        try:
            status = self.endpoint.try_answer(origin, kind, codec, payload)
        except CorruptError:  # the reader detects it too, and has this process replaced
            return True
        if status is False:
            self.discard(codec, payload)
        return status is not None

    def check_processes(self) -> None:
        """Start deleting the task data that killed processes have left, and tend residents."""
        self._caretaker.start_if_due()
        for deputies in self._deputies:
            deputies.dismiss_idle()
        dead = set()
        while (entry := self._events.take()) is not None:
            event = event_of(entry, self._events.next)
            if event.kind in (MISSED, *DEATHS):
                dead.add((-1 if event.node is None else 1 + event.node, event.incarnation))
        if dead:  # it may wait for locks, which would delay the calling thread's other work
            with contextlib.suppress(RuntimeError):  # the thread cannot be started
                Thread(self._forget_dead, (dead,)).start()

    def _forget_dead(self, dead: set[tuple[int, int]]) -> None:
        with contextlib.suppress(DSMError):  # the next user of the slot deletes the data too
            self.payloads.forget_dead(dead)

    def end_fork(self) -> None:
        """Exit a child that a task forked and that has returned from it. The parent answers."""
        _flush()
        os._exit(0)

    def work(self) -> None:
        """Run tasks until the cluster stops or this process is to be replaced."""
        step, wait, deferred = self.endpoint.step, self.endpoint.wait, self.endpoint.deferred
        while not (self.subtasks.leaving and self.subtasks.idle):
            try:
                while not self.subtasks.leaving and step():
                    pass
                while self.subtasks.leaving and not self.subtasks.idle and step(True):
                    pass  # the remaining tasks may wait for these
                if deferred and not self.subtasks.leaving and not self._release.reserved:
                    self.endpoint.deferred_tasks.extend(deferred)
                    deferred.clear()
                elif not wait(1 if self.subtasks.leaving or deferred else IDLE_SLICES):
                    self._suspend_caches()
                    garbage.collect_when_idle()
                    garbage.collect_overdue(self._forget_exited_senders)
            except KeyboardInterrupt:
                pass  # it arrived after its task had finished

    def close_deputies(self) -> None:
        """Let the idle deputies exit in order, before the node does."""
        for deputies in self._deputies:
            deputies.close()

    def warn_about_files(self) -> None:
        """Name the files that an immediate exit may leave incomplete."""
        warn_if_incomplete()
        for deputies in self._deputies:
            deputies.warn_if_running()

    def _forget_exited_senders(self) -> None:
        """Drop the functions and initializers of processes that could not withdraw them."""
        endpoint = self.endpoint
        if self.subtasks.idle and not endpoint.deferred:
            alive = {one["index"] for one in endpoint.handle.participants() if one["alive"]}
            for key in [key for key in endpoint.functions if key >> 32 not in alive]:
                del endpoint.functions[key]
                endpoint.set_up.pop(key, None)

    def _suspend_caches(self) -> None:
        """Stop saving for a program that has exited. Its next release has other backing stores."""
        caches = _write_back_caches()
        if caches and self.subtasks.idle and self._release.is_abandoned():
            for cache in caches:
                with contextlib.suppress(DSMError):
                    cache._suspend()


def _write_back_caches() -> list[Any]:
    opened: list[Any] = clusters()
    return [cache for one in opened for cache in [*one._caches.values()] if cache._writes_back]


def _flush() -> None:
    flush_c_output()
    output.flush()


def _flush_in_time() -> None:
    """Flush the output of tasks. The output is lost if its reader does not consume it in time."""
    _run_in_time(_flush, FLUSH_S)


def _warn_if_late(tasks: TaskRunner) -> None:
    """Warn before the failure detector kills a node that is slow to exit for its replacement."""
    time.sleep(EXIT_S)
    tasks.warn_about_files()


def _warn_in_time(tasks: TaskRunner) -> None:
    if not _run_in_time(tasks.warn_about_files, FLUSH_S):
        tasks.warn_about_files()


def _run_in_time(step: Callable[[], None], seconds: float) -> bool:
    """Run a step in a thread. Return False if none can start, as while Python 3.12 exits."""
    thread = Thread(step)
    with contextlib.suppress(RuntimeError):
        thread.start()
        thread.join(seconds)
        return True
    return False


def _forward_output(tasks: TaskRunner) -> None:
    output.forward()
    tasks.endpoint.flush_output = output.flush


def _let_go_of_output(tasks: TaskRunner) -> None:
    """Close the inherited output after a detached cluster's owner exits, so readers get EOF."""
    _flush_in_time()
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 1)
    os.dup2(nowhere, 2)
    os.close(nowhere)
    _forward_output(tasks)


def _save_caches_in_time() -> None:
    """Flush the write-back caches, or warn. No other process may know their backing stores."""
    left = {cache.name: cache for cache in _write_back_caches()}

    def save() -> None:
        for name, cache in left.copy().items():
            with contextlib.suppress(DSMError):
                if not cache._must_save_last() or not cache.flush(CACHES_TIMEOUT_S):
                    del left[name]

    if left:
        _run_in_time(save, CACHES_TIMEOUT_S)
    for name in left.copy():
        warn(
            "cache %r may have unsaved values after a node's removal; they stay in the cluster "
            "until another process that uses the cache saves them",
            name,
        )


def _leave_if_removed(handle: Handle, tasks: TaskRunner) -> None:
    """Exit if this node was removed."""
    try:
        removed = node_state(handle, tasks.endpoint.node) in ("leaving", "")
    except ClosedError:
        return
    if removed:
        _save_caches_in_time()
        _run_in_time(complete_files, FILES_TIMEOUT_S)
        _run_in_time(tasks.close_deputies, EXIT_S)
        _warn_in_time(tasks)
        _flush_in_time()
        subprocesses.grant_grace_period()
        output.close()
        os._exit(0)


def _watch(
    handle: Handle, tasks: TaskRunner, stopping: int, descriptor: int, served: threading.Event
) -> None:
    """Exit the process if the cluster stops while a task is still running. Runs in a thread.

    It also exits after this node is removed. The owner signals that by closing its socket. Without
    an owner, the service thread reports it.
    """
    owner = [] if descriptor < 0 else [descriptor]
    ready, _, _ = select.select([stopping, *owner], [], [])
    _leave_if_removed(handle, tasks)
    if stopping not in ready:
        _let_go_of_output(tasks)
        select.select([stopping], [], [])
        _leave_if_removed(handle, tasks)
    if served.wait(GRACE_S):
        time.sleep(EXIT_S)
        _warn_in_time(tasks)
    handle.unlink()
    _flush_in_time()
    output.close()
    if tasks.endpoint.inside:  # programs that the task started must not outlive it
        end_at_once()
    os._exit(0)


def _let_go_of_file_lock(descriptor: int) -> int:
    """Release the file lock that the first node of an ownerless cluster holds until it joins."""
    if descriptor < 0 or stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        return descriptor
    os.close(descriptor)
    return -1


def _start_filler(handle: Handle, node: int) -> None:
    """Take part in refilling lost objects, if the cluster was created with `recover_from`."""
    if source := os.environ.pop(RECOVER_FROM, ""):
        from dsm_native.checkpoints.loss_filler import LossFiller

        RECOVERY_SOURCE.set(handle, source)
        LossFiller(handle, source, node)


def _find_protocol(handle: Handle, number: int) -> Any:
    with importing:  # most nodes run no custom protocol, and start sooner without these modules
        from dsm_native.regions.consensus import find_protocol

    return find_protocol(handle, number)


def _serve_as_deputy(name: str, node: int, descriptor: int) -> None:
    """Run the tasks that a node sends over the socket, until it closes that."""
    from dsm_native.tasks.deputies import Link, serve

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    memory_limit.drop_inherited_ceiling()
    link = Link(descriptor)
    with contextlib.suppress(ClusterNotFoundError, ClosedError):
        cluster = Cluster._of(Handle.attach(name), 10.0)
        try:
            tasks = _prepare(cluster, node, descriptor, releases.Release(), link.send)
            if is_captured(1) or is_captured(2):
                _forward_output(tasks)  # as its node does
            serve(link, tasks.endpoint, tasks.subtasks)
        finally:
            _flush()
            subprocesses.grant_grace_period()
            cluster._shut_down()


def main(arguments: list[str] | None = None) -> None:
    """Run the node with these arguments, or else with those of the command line."""
    gc.freeze()  # exempt the imported modules from all garbage collections
    discard_c_output()  # a forked worker would repeat that of its parent
    name, number, end = arguments or sys.argv[1:]
    if end.startswith("deputy:"):
        _serve_as_deputy(name, int(number), int(end.removeprefix("deputy:")))
        return
    node, descriptor = int(number), int(end)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    memory_limit.drop_inherited_ceiling()
    releases.follow_handover(name, node)
    subprocesses.bind_subprocesses()
    release = releases.Release()
    if descriptor >= 0:
        os.set_inheritable(descriptor, False)
    try:
        handle = Handle.attach(name, node)
        descriptor = _let_go_of_file_lock(descriptor)
        if not may_start(handle, is_awaited=True):  # the signal of a stop has missed this process
            handle.close()
            return
        note_command(handle, os.environ)
        # Start immediately, because other processes expect heartbeats once the node has joined.
        stopping = os.dup(handle.start_service(node))  # the original is closed when the node leaves
        cluster = Cluster._of(handle, 10.0)
    except (ClusterNotFoundError, ClosedError):
        return  # the owner was interrupted and cleaned up before this process started
    except UsageError as error:  # another process started this node first
        print(f"node {node} of cluster {name!r} was not started: {error}", file=sys.stderr)
        sys.exit(1)
    served, tasks = threading.Event(), None
    try:
        tasks = _prepare(cluster, node, descriptor, release)
        Thread(_watch, (handle, tasks, stopping, descriptor, served)).start()
        _start_filler(handle, node)
        handle.ready()
        tasks.work()
        report_restart(handle, node)
        if not handle.closed:
            _run_in_time(functools.partial(_warn_if_late, tasks), 0)
    except ClosedError:  # the cluster may also stop during the start
        pass
    finally:
        served.set()
        if tasks is not None:
            tasks.close_deputies()
        subprocesses.grant_grace_period()
        if handle.closed:
            handle.unlink()
        cluster._shut_down()


def _prepare(
    cluster: Cluster, node: int, descriptor: int, release: releases.Release, relay: Any = None
) -> TaskRunner:
    """Set up this process for running tasks."""
    handle = cluster._handle
    tasks = TaskRunner(handle, node, release, relay)
    if descriptor < 0:
        _forward_output(tasks)
    # Or a notebook would show it when the node exits.
    elif isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    open_items.tracking.append(True)
    set_current(cluster)
    if relay is None:
        drive_custom(handle, functools.partial(_find_protocol, handle))
    cluster._subtasks = tasks.subtasks
    definitions.install_on_node()
    tasks.subtasks.interrupts.install()
    return tasks


if __name__ == "__main__":
    atexit.register(complete_at_exit, os.getpid())
    main()
