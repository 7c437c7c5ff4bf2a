"""The part of a node or a deputy that loads functions, runs tasks and sends their replies."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pickle
import queue
import sys
import threading
import weakref
from collections import ChainMap, deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, ClassVar

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.lifetime import ending
from dsm_native._base.log import inform
from dsm_native._base.threads import Thread, importing
from dsm_native._base.workers.worker_defaults import WorkerState
from dsm_native._cluster.residents import Caretaker
from dsm_native._cluster.worker.flushing import flush_output, list_write_back_caches
from dsm_native._cluster.worker.initialized_places import InitializedPlaces
from dsm_native._native import open_items
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import Reader, watching
from dsm_native._native.tasks.item_pickles import ItemPickler
from dsm_native._native.tasks.mailbox import ERROR, PICKLE, REFUSED, RESULT
from dsm_native._native.tasks.worker_endpoint import WorkerEndpoint
from dsm_native._store.health.failures import DEATHS, MISSED, event_of
from dsm_native._tasks.nodes import output, releases, stacks
from dsm_native._tasks.nodes.import_variables import add_import_variables
from dsm_native._tasks.nodes.preparation import take_over
from dsm_native._tasks.nodes.surroundings import Place, Surroundings, enter_place, read_place
from dsm_native._tasks.scheduling import garbage, reuse
from dsm_native._tasks.scheduling.initializers import repeat_initializer
from dsm_native._tasks.scheduling.nesting import Subtasks
from dsm_native._tasks.scheduling.outcomes import failure, shorten_failure
from dsm_native._tasks.scheduling.payloads import CALLS, Payloads
from dsm_native._tasks.scheduling.spill import SpillFile
from dsm_native._tasks.shipping.namespaces import Namespaces
from dsm_native.exceptions import ClosedError, CodeMismatchError, CorruptError, DSMError

if TYPE_CHECKING:
    from dsm_native._tasks.scheduling.deputies import Deputies

IDLE_SLICES = 20
DECODED_MAX = 256  # surroundings
SEND_RETRY_S = 0.01  # between attempts to send answers to a sender that was stopped
_inner_keys = itertools.count(1 << 64)  # above those of the endpoint


Origin = tuple[int, int, int, int]  # identifies a task in the endpoint's answers
Encoded = tuple[int, bytes]  # the codec and the payload of surroundings
Reply = tuple[int, int, bytes]  # the kind of record, the codec and the payload


class TaskRunner:
    """Handles what the compiled endpoint does not: functions, large values and errors."""

    current: ClassVar[TaskRunner]  # that of this process
    map_argument = staticmethod(reuse.map_argument)

    def __init__(self, handle: Handle, node: int, release: releases.Release, relay: Any) -> None:
        self.payloads = Payloads(handle)
        self._release, self._tenancy = release, release.tenancy
        self._retry_at = 0.0  # for the tasks that `admit` has not let start
        self._is_holding = False  # whether a stop waits for this node to release its objects
        self._decode = functools.lru_cache(DECODED_MAX)(self.payloads.decode)
        # By participant slot, with their encoded surroundings.
        self._senders: dict[int, tuple[Any, Payloads]] = {}
        self._events = Reader(handle)
        self._caretaker = Caretaker(handle)
        self._deputies: list[Deputies] = []  # the first one is used
        self.endpoint = WorkerEndpoint(handle, node, self, relay)
        self._tenancy.show = self.endpoint.show_label
        self.subtasks = Subtasks(self.endpoint)
        self._served: Surroundings | None = None
        deputy_id = os.getpid() if relay else 0  # a deputy has the number of its node
        self._defaults = WorkerState(handle.incarnation(), deputy_id, node)
        self._inner = weakref.WeakValueDictionary[int, Namespaces]()  # see `initialize_inside`
        self._inner_key = 0  # of the one that applies to the running task
        self._live = ChainMap[int, Any](self.endpoint.set_up, self._inner)  # all initializers
        self._places = InitializedPlaces(self._live)
        self._stack_report, self._is_reporting = stacks.create_report(), False
        # Answers that did not fit into a mailbox.
        self._late: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._starting_reply_thread = threading.Lock()
        self._reply_thread: Thread | None = None
        self._setting_up: dict[int, threading.RLock] = {}  # tasks run in several threads
        # By key, in the order of their runs here or in a deputy: the definition and the seconds.
        self.initializers: dict[int, tuple[Any, float]] = {}
        self.due_initializers: deque[Any] = deque()  # in a deputy, those that its node has sent
        self._repeated: list[Namespaces] = []  # their globals may own resources
        TaskRunner.current = self

    def _read_surroundings(self, encoded: Encoded) -> Surroundings:
        surroundings: Surroundings = self._decode(*encoded)
        return surroundings

    def _find_place(self, surroundings: Surroundings, key: int, depth: int) -> Place:
        _, _, initializer = self.endpoint.defined.get(key, (0, b"", 0))
        initializer = initializer or (0 if depth else self._inner_key)
        return add_import_variables(self._places.find_place(surroundings, initializer, depth > 0))

    def can_share(self, encoded: Encoded, key: int, depth: int) -> bool:
        """Return whether a task needs the directory and the variables that this process has."""
        with contextlib.suppress(DSMError):  # `serve` reports it
            surroundings = self._read_surroundings(encoded)
            is_same = self._find_place(surroundings, key, depth) == read_place()
            return is_same and not self._tenancy.find_mismatch(surroundings)
        return True

    def _find_mismatch(self, surroundings: Surroundings, any_installation: bool = False) -> str:
        environment = surroundings.environment
        if environment.submitter.is_bundled and not getattr(sys, "frozen", False):
            raise CodeMismatchError(
                "cannot run the task: a node cannot import the code of a bundled program; run the "
                "program with Python"
            )
        return self._release.admit(surroundings, any_installation)

    def admit(self, encoded: Encoded) -> bool:
        """Return whether to claim a task with other surroundings. `serve` reports any error."""
        handle = self.endpoint.handle
        if not self._is_holding:
            self._is_holding = True
            ending.set_holding(handle, ending.NODES, True)
        in_main = threading.current_thread() is threading.main_thread()
        with contextlib.suppress(Exception):
            surroundings = self._read_surroundings(encoded)
            if in_main and self._release.must_wait(surroundings.environment):
                return False
            if in_main and self._waits_for_turn(surroundings):
                return False
            if in_main and (cause := self._find_mismatch(surroundings)) and self._is_replaceable():
                self._restart_for(surroundings, cause)
                return False
        return True

    def _waits_for_turn(self, surroundings: Surroundings) -> bool:
        if self.subtasks.leaving:  # the next process serves it
            return bool(self._tenancy.find_mismatch(surroundings))
        return self._tenancy.must_wait(surroundings, lambda: self.endpoint.counts()[0])

    def _restart_for(self, surroundings: Surroundings, cause: str) -> None:
        cluster, node = self.endpoint.handle.name, self.endpoint.node
        is_other_program = bool(self._tenancy.find_mismatch(surroundings))
        releases.hand_over(cluster, node, surroundings.environment, is_alone=is_other_program)
        self.endpoint.show_label(*surroundings.compute_label())
        self.subtasks.leaving = True
        for cache in list_write_back_caches():
            cache._leave_saving_to_others()
        if self.subtasks.idle:  # or other tasks would log to this submitter
            self._defaults.adopt_on_node(surroundings.defaults)
        inform("node %d of cluster %r restarts: %s", node, cluster, cause)

    def _is_replaceable(self) -> bool:
        from dsm_native._store.health.detection import unpacked

        return unpacked(watching(self.endpoint.handle))[1] != "none"

    def serve(self, encoded: Encoded, key: int, depth: int, is_alone: bool) -> bool:
        """Adopt the surroundings of a task. Return whether the directory or a variable has changed.

        Args:
            encoded: The surroundings.
            key: That of the task's function.
            depth: The task's nesting depth.
            is_alone: Whether no other task is running. Otherwise `can_share` has admitted this one.
        """
        surroundings = self._read_surroundings(encoded)
        environment = surroundings.environment
        if mismatch := self._find_mismatch(surroundings, any_installation=True):
            raise CodeMismatchError(
                f"cannot run the task on node {self.endpoint.node} of cluster "
                f"{self.endpoint.handle.name!r}: {mismatch}. The node cannot restart while it runs "
                "another task, with recovery='none', or if /dev/shm is full; submit the task "
                "again, or restart the cluster"
            )
        served = self._served
        if served is None or served.environment != environment:
            flush_output()  # an unfinished line belongs to the previous sender
            self._served = None  # the next step may be interrupted
            take_over(environment)
        if not self._is_reporting and self._stack_report is not None:
            self._stack_report.watch()  # it wraps the signal handlers that `take_over` has set
            self._is_reporting = True
        self._defaults.adopt_on_node(surroundings.defaults)
        self._served = surroundings
        is_changed = is_alone and enter_place(self._find_place(surroundings, key, depth))
        while self.due_initializers:  # an interrupted one stays due
            owner, its_surroundings, (codec, payload, _), seconds = self.due_initializers[0]
            self.endpoint.surroundings[owner] = its_surroundings
            self._repeated.append(shared := Namespaces())
            decode = self._payloads_of((owner, 0, 0, 0)).decode
            with self._places.recording(-len(self._repeated), surroundings):
                run = functools.partial(self._run_initializer, 0, shared, decode, codec, payload)
                repeat_initializer(run, seconds)
            open_items.settle(False)
            self.due_initializers.popleft()
        return is_changed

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
                from dsm_native._tasks.residents.terminations import forget_deputy
                from dsm_native._tasks.scheduling.deputies import Deputies

            forget = functools.partial(forget_deputy, self.endpoint.handle)
            self._deputies.append(Deputies(self.endpoint, self.subtasks, forget))
        self._deputies[0].run(origin, entry, key)

    def find_program(self, encoded: Encoded) -> str:
        """Identify the program that has these surroundings. A deputy reports any error."""
        with contextlib.suppress(DSMError):
            return self._read_surroundings(encoded).environment.submitter.token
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
        open_items.settle(is_stopped or has_failed)
        # Another thread's item may be the task's too. Only an exit requeues it safely.
        if is_stopped and open_items.held and self._is_replaceable():
            self.subtasks.leaving = True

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
        load = functools.partial(shared.load_function, payloads.decode, codec, payload)
        self.endpoint.functions[key] = self.load_code(load)
        return ""

    def load_code(self, load: Callable[[], Any]) -> Any:
        """Return the function that `load` unpickles. The modules that it imports may set a seed."""
        return self._defaults.load(load, self._live)

    def initialize_inside(self, shared: Namespaces, decode: Callable[[], Any]) -> int:
        """Run an initializer that the running task has brought, and return a key for `using`.

        Its seeds, variables and directory count as those of an executor's while `shared` is alive.
        """
        assert self._served is not None
        self._inner[key := next(_inner_keys)] = shared
        with self._places.recording(key, self._served):
            self._run_initializer(key, shared, decode)
        return key

    @contextlib.contextmanager
    def using(self, key: int) -> Iterator[None]:
        """Give the running task the variables and the directory of such an initializer."""
        try:
            self._inner_key = key
            self.restore_place()
            yield
        finally:
            self._inner_key = 0
            self.restore_place()

    def restore_place(self) -> None:
        """Undo the running task's changes to the variables and the directory."""
        assert self._served is not None
        enter_place(self._find_place(self._served, 0, 0))

    def _namespaces(self, key: int) -> Any:
        """Return the namespaces of the function's initializer, which are cached as its entry."""
        setup = self.endpoint.defined[key][2]
        return setup and self.endpoint.functions[setup]

    def _initialize(self, setup: int, payloads: Payloads) -> str:
        codec, payload, _ = self.endpoint.defined[setup]
        started, timed_count = time.monotonic(), self.subtasks.timed_count
        try:
            shared: Any = Namespaces()
            assert self._served is not None
            with self._places.recording(setup, self._served):
                self._run_initializer(setup, shared, payloads.decode, codec, payload)
            # An initializer that uses nothing of the script does not affect how functions are
            # loaded.
            self.endpoint.functions[setup] = shared if shared.shared or shared.classes else None
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and self.endpoint.unwanted():
                raise  # it targets this task; the next one reruns the initializer
            return failure(error)[1]
        open_items.settle(False)  # its items belong to the worker, and not to the first task
        if self.subtasks.timed_count == timed_count:  # or each deputy would need another one
            self.record_initializer(setup, time.monotonic() - started)
        return ""

    def _run_initializer(self, key: int, shared: Namespaces, decode: Any, *encoded: Any) -> None:
        with self._defaults.initializing(key):
            shared.initialize(functools.partial(self._defaults.mark_after, decode), *encoded)

    def _payloads_of(self, origin: Origin) -> Payloads:
        """Return the codec for a task's sender, which knows that sender's temporary file."""
        sender = origin[0]
        encoded = self.endpoint.surroundings.get(sender)
        known = self._senders.get(sender)
        if known is None or known[0] is not encoded:
            payloads = Payloads(self.endpoint.handle, sender)
            with contextlib.suppress(DSMError):  # large surroundings are deleted with their sender
                if encoded is not None and (spill := self._read_surroundings(encoded).spill):
                    payloads.spill = SpillFile(*spill)
            known = self._senders[sender] = encoded, payloads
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
        payloads, report = self._payloads_of(origin), failure(error)
        try:
            payload, codec, _ = payloads.encode(report)
        except (DSMError, MemoryError):  # an error that fits into the mailbox needs no other space
            return ERROR, PICKLE, pickle.dumps(shorten_failure(error, *report), 5)
        return ERROR, codec, payload

    def discard(self, codec: int, payload: bytes) -> None:
        """Delete the stored buffers of a reply that has no receiver."""
        self.payloads.drop(Payloads.keys_of(codec, payload))

    def item_pickler(self, origin: Origin) -> ItemPickler:
        """Return a pickler for the small results of a bundle."""
        return self._payloads_of(origin).item_pickler()

    def answer_later(self, *answer: Any) -> None:
        """Queue an answer until the mailbox has space, without blocking."""
        self._late.put(answer)
        with self._starting_reply_thread:  # a second thread would reorder the answers of a bundle
            if self._reply_thread is None:
                self._reply_thread = Thread(self._send_late_replies)
                self._reply_thread.start()

    def _send_late_replies(self) -> None:
        waiting: dict[Origin, deque[Any]] = {}
        with contextlib.suppress(ClosedError):
            while True:
                with contextlib.suppress(queue.Empty):
                    answer = self._late.get(timeout=SEND_RETRY_S if waiting else None)
                    waiting.setdefault(answer[0], deque()).append(answer)
                for origin, answers in [*waiting.items()]:
                    while answers and self._try_reply(*answers[0]):
                        answers.popleft()
                    if not answers:
                        del waiting[origin]

    def _try_reply(self, origin: Origin, kind: int, codec: int, payload: Any) -> bool:
        try:
            status = self.endpoint.try_answer(origin, kind, codec, payload)
        except CorruptError:  # the reader detects it too, and has this process replaced
            return True
        if status is False:
            self.discard(codec, payload)
        return status is not None

    def check_processes(self) -> None:
        """Start deleting the task data that killed processes have left, and tend residents."""
        if self._is_holding and ending.is_asked(self.endpoint.handle, ending.NODES):
            if self.endpoint.inside and self.endpoint.counts()[3]:  # the task may wait for the stop
                ending.set_holding(self.endpoint.handle, ending.NODES, False)
            self.subtasks.orphans.forget()
            self.subtasks.leaving = True
            return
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
        flush_output()
        os._exit(0)

    def work(self) -> None:
        """Run tasks until the cluster stops or this process is to be replaced."""
        step, wait, deferred = self.endpoint.step, self.endpoint.wait, self.endpoint.deferred
        tenancy = self._tenancy
        while not (self.subtasks.leaving and self.subtasks.idle):
            try:
                while not self.subtasks.leaving and step():
                    if tenancy.is_loading:
                        tenancy.start_turn()
                    if deferred:  # a program that submits constantly must not starve them
                        self._retry_deferred()
                while self.subtasks.leaving and not self.subtasks.idle and step(True):
                    pass  # the remaining tasks may wait for these
                if self._retry_deferred():
                    continue
                if not wait(1 if self.subtasks.leaving or deferred else IDLE_SLICES):
                    self._suspend_caches()
                    garbage.collect_when_idle()
                    garbage.collect_overdue(self._forget_exited_senders)
            except KeyboardInterrupt:
                pass  # it arrived after its task had finished

    def _retry_deferred(self) -> bool:
        """Queue the tasks again that `admit` has not let start. Return whether any were due."""
        deferred, now = self.endpoint.deferred, time.monotonic()
        if not deferred or self.subtasks.leaving or now < self._retry_at:
            return False
        self._retry_at = now + SLICE_S
        self.endpoint.deferred_tasks.extend(deferred)
        deferred.clear()
        return True

    def stop_working(self) -> None:
        """From another thread, make `work` return. The wake-up can be missed, so repeat this."""
        self.subtasks.orphans.forget()
        self.subtasks.leaving = True
        with contextlib.suppress(ClosedError):
            self.endpoint.wake()

    def forward_output(self) -> None:
        """Send the output of tasks to their submitters from now on."""
        output.forward()
        self.endpoint.flush_output = output.flush

    def close_deputies(self) -> None:
        """Let the idle deputies exit in order, before the node does."""
        for deputies in self._deputies:
            deputies.close()

    def warn_about_deputies(self) -> None:
        """Name the files of deputies that an immediate exit may leave incomplete."""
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
        caches = list_write_back_caches()
        if caches and self.subtasks.idle and self._release.is_abandoned():
            for cache in caches:
                with contextlib.suppress(DSMError):
                    cache._suspend()
