"""The submitter's side of detached tasks: the executor, its futures and their watcher.

`submit` stores the call in the ledger and makes sure that a keeper is alive (keeper.py). A future
holds only an id, so it works in any process.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import pickle
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from posix import urandom
from typing import Any, NoReturn, ParamSpec, TypeVar

from dsm_native._base.background import run_step
from dsm_native._base.lifetime.jobs import describe_other_job
from dsm_native._base.notes import note_item, wrap_stop_iteration
from dsm_native._base.per_process import PerHandle, PerProcess
from dsm_native._base.threads import Thread
from dsm_native._base.validation import check_flag
from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._base.workers.memory_limit import MemoryLimit
from dsm_native._base.workers.task_settings import TaskSettings
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import nodes_due
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native._native.values.pickles import call_copying
from dsm_native._store import attached
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.launch import make_absolute
from dsm_native._tasks.nodes.lifetimes import ensure_guard, ensure_nodes
from dsm_native._tasks.nodes.preparation import (
    NodeEnvironment,
    current_environment,
    works_for_another,
)
from dsm_native._tasks.nodes.relay import start_relay
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native._tasks.nodes.surroundings import Place, read_place
from dsm_native._tasks.residents import messages, registry
from dsm_native._tasks.residents.finished import FinishedTasks, tag_of
from dsm_native._tasks.residents.futures import CANCELLED, ERROR, RESULT, WAIT_S, ResidentFuture
from dsm_native._tasks.residents.keeper_records import (
    PROGRAM_DIGITS,
    ensure_keeper,
    notify_keeper,
    revive_keepers,
)
from dsm_native._tasks.residents.ledger import (
    Call,
    Ledger,
    find_ledger,
    new_id,
    open_ledger,
    program_of,
)
from dsm_native._tasks.residents.programs import (
    Program,
    describe_program,
    encode_variables,
    publish_launch,
    record_command,
)
from dsm_native._tasks.residents.resumption import resume_held_tasks
from dsm_native._tasks.residents.shared_parts import Part
from dsm_native._tasks.scheduling.callbacks import Calls
from dsm_native._tasks.scheduling.inputs import Position, fill_inputs, take_futures
from dsm_native._tasks.shipping.definitions import renew
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native._tasks.shipping.pickling import is_importable, pickled, tasks_are_submitted
from dsm_native._tasks.shipping.sharing import is_mutable
from dsm_native._values.arrays.shared_views import refuse
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError

Params = ParamSpec("Params")
Result = TypeVar("Result")

CHECK_INTERVAL_S = 0.25  # between checks that the keepers are alive
_refuse_shared = functools.partial(refuse, "a detached task")
_INLINE_SETTINGS_BYTES = 512
_IDS_PRUNED_AT = 1024


class DetachedFuture(ResidentFuture[Result]):
    """The `concurrent.futures.Future` of a detached task. It can be pickled.

    Attributes:
        id: The task's id, which `Cluster.task` accepts in any process.
    """

    def __init__(self, handle: Handle, task_id: str) -> None:
        watcher = _watcher_of(handle)
        super().__init__(watcher.callbacks)
        self.id = task_id
        self._ledger = watcher.ledger
        self._is_read = False

    def _poll(self, strict: bool = False) -> None:
        try:
            outcome = self._ledger.read_outcome(self.id, strict)
        except DSMError as error:
            if strict:
                raise
            outcome = ERROR, error.with_traceback(None)  # type: ignore[assignment]
        if outcome is not None:
            kind, data = outcome
            self._settle(kind, (data, ()) if kind == RESULT else data)

    def _watch(self) -> None:
        watcher = _watcher_of(self._ledger.handle)  # a forked child has its own
        if self._callbacks is not watcher.callbacks:
            self._callbacks = watcher.callbacks
            watcher.callbacks.start()
        if self._done_callbacks:
            watcher.retained.add(self)
        watcher.add(self)

    def _await_until(self, deadline: float) -> None:
        """Also start the keeper during a stop, which this wait would otherwise delay."""
        while (check_at := time.monotonic() + CHECK_INTERVAL_S) < deadline:
            with contextlib.suppress(TimeoutError):
                return super()._await_until(check_at)
            step = self._ledger.handle, "start the keeper of an awaited task", ensure_keeper
            run_step(*step, self._ledger, program_of(self.id), True)
        return super()._await_until(deadline)

    def _await(self, timeout: Duration | None) -> None:
        """Wait for `result` or `exception`, whose caller then has the outcome."""
        super()._await(timeout)
        if not self._is_read:
            self._is_read = True
            self._ledger.mark_read(self.id)

    def running(self) -> bool:
        """Return whether a node has started the task and not finished it."""
        return not self.done() and self._ledger.is_running(self.id)

    def cancel(self) -> bool:
        """Cancel the task, for all processes, if no node has started it.

        Returns:
            True if the task is cancelled, False if it is running or has finished.
        """
        if not self.done() and self._ledger.cancel(self.id):
            notify_keeper(self._ledger, self.id, force=False)
        return self.cancelled()

    def interrupt(self, force: bool = False) -> bool:
        """Stop the task, whether it is queued or running. The future is cancelled at once.

        A running task gets a KeyboardInterrupt and is not retried.

        Args:
            force: Whether to kill a worker whose task does not stop after its KeyboardInterrupt.

        Returns:
            False if the task had already finished.

        Raises:
            UsageError: If `force` is not a bool.
        """
        check_flag("force", force)
        is_ended_now = not self.done() and self._ledger.finish(self.id, CANCELLED)
        if is_ended_now or (force and self.cancelled()):
            notify_keeper(self._ledger, self.id, force)
        return self.cancelled()

    def __reduce__(self) -> tuple[Any, ...]:
        return attached.reattach_object, (self._ledger.handle.name, "task", self.id)


def find_task(handle: Handle, task_id: str, *, watch: bool = True) -> DetachedFuture[Any]:
    """See `Cluster.task`. With `watch`, this process starts missing keepers until the task ends."""
    if not isinstance(task_id, str):
        raise UsageError(f"task_id must be the str that `future.id` gave, not {task_id!r}")
    if find_ledger(handle) is None or not task_id.isascii() or len(task_id) > 255:
        raise KeyNotFoundError(task_id)
    future: DetachedFuture[Any] = DetachedFuture(handle, str.__str__(task_id))
    future._poll(strict=True)
    if watch:
        resume_held_tasks(handle)
    if watch and future._state == "PENDING":
        future._watch()
    return future


class _Watcher:
    """Completes this process's futures. Its thread runs while any of them is unfinished."""

    def __init__(self, handle: Handle) -> None:
        self.ledger = open_ledger(handle)
        self.callbacks = Calls()
        self.retained: set[DetachedFuture[Any]] = set()  # their callbacks keep them alive
        self._added: deque[weakref.ref[DetachedFuture[Any]]] = deque()
        self._futures: dict[str, set[weakref.ref[DetachedFuture[Any]]]] = {}  # by tag
        self._finished = FinishedTasks(handle)
        self._idle = [True]  # the thread that pops this token starts the watcher

    def add(self, future: DetachedFuture[Any]) -> None:
        self._added.append(weakref.ref(future))
        if self._take_token():
            try:
                Thread(self._run, name="dsm detached tasks", ends=True).start()
            except RuntimeError:
                self._idle.append(True)
                raise

    def _take_token(self) -> bool:
        try:
            return self._idle.pop()
        except IndexError:
            return False

    def _run(self) -> None:
        check_at = 0.0
        while True:
            self._poll_announced()
            if not self._futures:
                self._idle.append(True)
                if not (self._added and self._take_token()):
                    return
            if time.monotonic() >= check_at:
                check_at = time.monotonic() + CHECK_INTERVAL_S
                resume_held_tasks(self.ledger.handle)
                revive_keepers(self.ledger)
            if not self._added:
                self._finished.wait()

    def _poll_announced(self) -> None:
        tags = self._finished.take_tags(len(self._futures))
        tags = set(self._futures) if tags is None else tags
        for _ in range(len(self._added)):
            reference = self._added.popleft()
            if (future := reference()) is not None:
                tags.add(tag := tag_of(future.id))
                self._futures.setdefault(tag, set()).add(reference)
        for tag in filter(self._futures.__contains__, tags):
            references = self._futures[tag]
            for reference in list(references):
                future = reference()
                if future is None or future.done():
                    references.discard(reference)
                    self.retained.discard(future)
            if not references:
                del self._futures[tag]


_watcher_of = PerHandle(_Watcher).get


def _refuse_chunks(fn: Any, iterables: tuple[Iterable[Any], ...], size: int) -> None:
    if size > 1:
        from dsm_native._tasks.scheduling.chunk_input import has_sharing_chunk

        if is_mutable(fn) or has_sharing_chunk(iterables, size):
            raise UsageError(
                "cannot map with chunksize on a detached executor: each item would get its own "
                "copy of the callable and of shared objects; submit a list as one task"
            )


def _refuse_other_job(handle: Handle) -> None:
    for entry in () if handle.owner or works_for_another() else handle.participants(clients=False):
        is_node = entry["kind"] == "node" and entry["alive"]
        if is_node and (message := describe_other_job(handle.name, entry["pid"])):
            raise UsageError(message)


class DetachedExecutor(futures.Executor):
    """An executor whose tasks outlive their submitter. `Cluster.executor(detach=True)` creates it.

    It may be used by any number of threads, inherited by a fork, and pickled. The interpreter does
    not wait for its tasks at exit.
    """

    def __init__(self, cluster: Any, result_ttl: float, settings: dict[str, Any]) -> None:
        self._cluster, self._result_ttl, self._settings = cluster, result_ttl, settings
        self._encoded_settings: tuple[bytes, Part] | None = None
        self._launch: tuple[NodeEnvironment, str, Program, bytes] | None = None
        self._variables: tuple[tuple[Any, ...], tuple[str, bytes]] | None = None
        self._ids = PerProcess(set[str])  # of the tasks that may be unfinished
        self._prune_at = _IDS_PRUNED_AT
        self._is_shut_down = False

    def __reduce__(self) -> tuple[Any, ...]:
        return DetachedExecutor, (self._cluster, self._result_ttl, self._settings)

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> DetachedFuture[Result]:
        """Store `fn(*args, **kwargs)` in the cluster. It then runs even if this process is killed.

        The future of another detached task, as a direct argument, is replaced by its result.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.

        Raises:
            RuntimeError: If `shutdown` was called.
            UsageError: If `fn` is not callable, an argument is the future of another executor, or
                the nodes belong to another batch job.
            StoreFullError: If the cluster has no space for the call. The task is not accepted.
            ClosedError: If the cluster is closed.
            Exception: Any error from pickling the function or its arguments.
        """
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if not callable(fn):
            raise UsageError(f"cannot submit {fn!r}: it is not callable")
        handle = self._cluster._handle
        tasks_are_submitted()
        inputs, *arguments = _take_inputs(handle, args, kwargs)
        body = call_copying(messages.encode, handle, (fn, *arguments), views=_refuse_shared)
        digest, settings = self._encode_settings()
        retries, limit = self._settings["retries"], self._settings["memory_limit"]
        ledger, program, place = open_ledger(handle), self._publish_launch(handle), read_place()
        variables, launches = (
            self._encode_variables(program, place),
            cached_region(handle, registry.LAUNCHES),
        )
        call = Call(name_of(fn), retries or 0, limit, inputs, attached.own() is not None, digest)
        call = call._replace(
            resumes=retries is None, directory=place.directory, variables=variables[0]
        )
        future: DetachedFuture[Result] = DetachedFuture(handle, new_id(program, ledger.id_shift))
        launches.put(*variables)
        ledger.accept(future.id, self._result_ttl, call, settings, body)
        try:
            launches.put(*variables)  # the keeper may have found them unused (keeper.py)
            ensure_keeper(ledger, program)
            future._watch()
        except Exception:
            if ledger.revoke(future.id):
                raise
        notify_keeper(ledger, future.id)
        with contextlib.suppress(DSMError):  # the keeper reports nodes that cannot start
            if nodes_due(handle) and may_start(handle):
                ensure_nodes(handle)  # they replace a keeper that is killed
        self._remember(ledger, future.id)
        return future

    def map(
        self,
        fn: Callable[..., Result],
        *iterables: Iterable[Any],
        timeout: Duration | None = None,
        chunksize: Count = 1,
        buffersize: Count | None = None,
    ) -> Iterator[Result]:
        """Submit a task for each item, and return an iterator over the results, in order.

        If the iterator ends early, the tasks that have not started are cancelled.

        Args:
            fn: The function.
            iterables: One iterable per parameter of `fn`.
            timeout: Seconds from this call until the iterator raises TimeoutError.
            chunksize: Has no effect, and is refused if chunks could give other results.
            buffersize: The most tasks that are submitted before their results are taken. By
                default, the iterables are consumed at once.

        Returns:
            An iterator that yields each result, or raises the task's exception.

        Raises:
            ValueError: If `chunksize` or `buffersize` is less than 1.
        """
        size, end = check_buffersize(buffersize) or None, deadline_of(timeout)
        _refuse_chunks(fn, iterables, check_chunksize(chunksize))
        refuse_bound_generators(fn, iterables, is_importable)
        calls = itertools.starmap(functools.partial(self.submit, fn), zip(*iterables, strict=False))
        waiting = deque(itertools.islice(calls, size))

        def results() -> Iterator[Result]:
            try:
                for position in itertools.takewhile(lambda _: waiting, itertools.count()):
                    left = None if end is None else max(end - time.monotonic(), 0)
                    if (error := waiting[0].exception(left)) is not None:
                        raise wrap_stop_iteration(note_item(error, position))
                    waiting.extend(itertools.islice(calls, 1 if size else 0))
                    yield waiting.popleft().result()
            finally:
                for future in reversed(waiting):
                    future.cancel()

        return results()

    def _encode_variables(self, program: str, place: Place) -> tuple[str, bytes]:
        assert self._launch is not None
        known, inputs = self._variables, (program, place.variables, self._launch[0])
        if known is None or known[0] != inputs:
            known = self._variables = inputs, encode_variables(*inputs)
        return known[1]

    def _encode_settings(self) -> tuple[bytes, Part]:
        """Pickle the settings once, with a digest. Only nodes unpickle the initializer."""
        if self._encoded_settings is None:
            settings, initializer = TaskSettings(**self._settings), None
            if settings.initializer is not None:
                initializer = call_copying(
                    pickled,
                    functools.partial(settings.initializer, *settings.initargs),
                    views=_refuse_shared,
                )
            settings = settings._replace(
                retries=settings.retries or 0, initializer=None, initargs=(), memory_limit=None
            )
            data = pickle.dumps((settings, initializer), 5)
            digest = hashlib.blake2b(data, digest_size=16).digest()
            is_shared = len(data) > _INLINE_SETTINGS_BYTES
            self._encoded_settings = digest, Part(data, digest if is_shared else b"", True)
        return self._encoded_settings

    def _publish_launch(self, handle: Handle) -> str:
        """Record this process as the latest submitter of its program, and return the program."""
        renew(handle.name, True)
        environment = current_environment()
        launch = self._launch
        if launch is None or launch[0] != environment:
            _refuse_other_job(handle)
            if attached.own() is None:
                start_relay(handle)  # for output and the log of failures
                ensure_guard(handle, starts=True)
            identity = environment.path, environment.submitter.installation, environment.main.name
            digest = hashlib.blake2b(ascii(identity).encode(), digest_size=PROGRAM_DIGITS // 2)
            program = describe_program(environment, make_absolute(""))
            data = registry.describe_launch(handle.name, environment, is_nested=False)
            resume_held_tasks(handle)
            if attached.own() is None:
                record_command(handle, digest.hexdigest())
            launch = self._launch = environment, digest.hexdigest(), program, data
        publish_launch(handle, *launch[1:])
        return launch[1]

    def _remember(self, ledger: Ledger, task_id: str) -> None:
        ids = self._ids.get()
        ids.add(task_id)
        if len(ids) >= self._prune_at:
            ids.difference_update([one for one in list(ids) if one not in ledger.calls])
            self._prune_at = max(_IDS_PRUNED_AT, 2 * len(ids))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more tasks.

        Args:
            wait: Whether to wait until the tasks that this executor has accepted have finished.
            cancel_futures: Whether to cancel those that have not started.
        """
        self._is_shut_down = True
        handle = self._cluster._handle
        if handle.closed or not (wait or cancel_futures):
            return
        remaining = [DetachedFuture[Any](handle, task_id) for task_id in list(self._ids.get())]
        for future in remaining if cancel_futures else ():
            future.cancel()
        for future in remaining if wait else ():
            while not future.done():
                futures.wait([future], WAIT_S)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Call `shutdown`. After Ctrl-C in the block, do not wait for the tasks."""
        self.shutdown(wait=kind is None or not issubclass(kind, KeyboardInterrupt))

    def at(self, **_place: Any) -> NoReturn:
        """Raise UsageError, because a detached task runs on any node."""
        raise UsageError("cannot place a detached task on a node; use an executor without detach")


def detach_executor(
    cluster: Any, checked: TaskSettings, result_ttl: float, has_retries: bool
) -> DetachedExecutor:
    """Return a detached executor with these settings. `has_retries` is False for the default."""
    limit = checked.memory_limit and MemoryLimit(checked.memory_limit, urandom(8))
    settings = {**checked._asdict(), "memory_limit": limit}
    if not has_retries:
        settings["retries"] = None
    return DetachedExecutor(cluster, result_ttl, settings)


def _take_inputs(
    handle: Handle, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[dict[str, list[Position]], list[Any], dict[str, Any]]:
    """Return the tasks that a call must wait for, and its arguments with the known results."""
    sources, args, kwargs = take_futures(args, kwargs)
    inputs: dict[str, list[Position]] = {}
    known = []
    for source, positions in sources.items():
        if source.done() and not source.cancelled() and source.exception() is None:
            known.append((source.result(), positions))
        elif isinstance(source, DetachedFuture) and source._ledger.handle.name == handle.name:
            inputs.setdefault(source.id, []).extend(positions)
        else:
            raise UsageError(
                "cannot submit a detached task that depends on a future which would end with this "
                "process; pass the future's result, or detach its task in the same cluster"
            )
    return inputs, *fill_inputs(args, kwargs, known)
