"""Carries a program's seeds, logging and application to its workers, and applies them there.

`Defaults` belongs to a pool, or to a submitter of one cluster. A program that has not imported
`logging` never imports the code for it.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections import deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator

from dsm_native._base.threads import importing
from dsm_native._base.workers import random_generators, thread_limits
from dsm_native._base.workers.random_generators import Marks, Seeds
from dsm_native._native import upstream

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from dsm_native._base.workers.log_channel import LogServer

PROGRAMS_MAX = 8  # for which a host's worker collects log records

Logs = tuple[str, "Any"]  # the address and the settings of worker_logs.py
Origin = tuple[Logs, str]  # with the application of etcd that a host's program has open, or ""
Description = tuple[Seeds, Logs, str]
NO_LOGS: Logs = "", None
NO_DEFAULTS: Description = {}, NO_LOGS, ""


class _Remote(threading.local):
    origin: Origin | None = None  # in a thread of Dask or Ray: that of its chunk


_remote = _Remote()
_collectors: dict[Hashable, tuple[LogServer, deque[bytes]]] = {}  # the most recently used is last
_collecting = threading.Lock()
_served: Origin | None = None  # in a node: that of the current submitter


def _load_logs() -> Any:
    with importing:
        from dsm_native._base.workers import worker_logs

    return worker_logs


def describe_logging(*options: bool) -> Any:
    """Return the settings of this process's logging, or None if no handler needs records."""
    return _load_logs().describe_logging(*options) if upstream.find_imported("logging") else None


def get_application() -> str:
    """On a host's node, return the application of etcd that the program has open, or ""."""
    return "" if _served is None else _served[1]


class Defaults:
    """The program's side. The seeds derive from its generators at the first description."""

    def __init__(self) -> None:
        self._seeds: Seeds | None = None
        self.server: LogServer | None = None
        self._logs = NO_LOGS
        self._has_changed: Callable[[], bool] = lambda: True
        self._relayed: Origin | None = None

    def _get_seeds(self) -> Seeds:
        if self._seeds is None:
            self._seeds = random_generators.derive_seeds()
        return self._seeds

    def describe(self, for_forks: bool = False, is_replacement: bool = False) -> Description:
        """Return what a worker needs now. Its log records wait until `serve` is called."""
        if (settings := describe_logging(for_forks, is_replacement)) is None:
            return self._get_seeds(), NO_LOGS, ""
        logs = _load_logs()
        with logs.log_channel.starting.get():
            server = self.server = self.server or logs.log_channel.LogServer(logs.deliver)
        return self._get_seeds(), (server.address, settings), ""

    def describe_for_nodes(self) -> Description:
        """Return what a task needs now. A nested task logs for the outermost submitter."""
        self._relayed = _remote.origin or _served
        if self._relayed is not None:  # all hosts may have the same state of their generators
            self._has_changed = bool
            return {}, *self._relayed
        if self._has_changed is bool or self._has_changed():
            has_changed = upstream.watch_logging()
            self._logs, self._has_changed = self.describe()[1], has_changed
            self.serve()
        return self._get_seeds(), self._logs, ""

    def is_outdated(self) -> bool:
        """Return, within a fraction of a microsecond, whether `describe_for_nodes` may differ."""
        return self._has_changed() or self._relayed is not (_remote.origin or _served)

    def serve(self) -> None:
        """Start the thread that handles log records, if any worker may send them."""
        if self.server is not None:
            self.server.start()

    def await_records(self) -> None:
        """Wait until the log records of the finished tasks are handled."""
        if self.server is not None:
            self.server.await_records()

    def close(self) -> None:
        """Handle the waiting log records, and accept no more."""
        if self.server is not None:
            self.server.close()


def enter_host() -> None:
    """In a worker of Dask or Ray, prepare for starting the host's nodes."""
    thread_limits.note_engine_variables()


def serve_program(program: Hashable, settings: Any, application: str) -> Callable[[], list[bytes]]:
    """On a host, run this thread's next tasks for a program with this logging and application.

    Returns:
        A function that removes and returns the log records so far, for `deliver_records`.
    """
    if settings is None:
        _remote.origin = NO_LOGS, application
        return list
    with _collecting:
        if (collector := _collectors.pop(program, None)) is None:
            received: deque[bytes] = deque()
            collector = _load_logs().log_channel.LogServer(received.append), received
        server, records = _collectors[program] = collector
        server.start()
        if len(_collectors) > PROGRAMS_MAX:
            _collectors.pop(next(iter(_collectors)))[0].close()
    _remote.origin = (server.address, settings), application

    def take() -> list[bytes]:
        server.await_records()
        with _collecting:
            return [records.popleft() for _ in range(len(records))]

    return take


def deliver_records(records: Iterable[bytes]) -> None:
    """Pass the records of a host to this process's handlers."""
    logs = _load_logs()
    for record in records:
        logs.log_channel.run_handlers(logs.deliver, record)
    logs.log_channel.run_handlers(logs.flush_lines)


class WorkerState:
    """The worker's side.

    Args:
        identity: Distinguishes the worker from all others of its pool or cluster, dead ones too.
    """

    def __init__(self, *identity: int) -> None:
        self._identity = identity
        self._seeds: Seeds | None = None
        self._logs = NO_LOGS
        self._reseedings = 0
        self._marks: dict[int, Marks] = {}  # by thread
        self._claims: dict[str, int] = {}  # by library: the initializer that has seeded it

    def adopt(self, description: Description) -> None:
        """Work for the program that has sent this. Only the first program's seeds count."""
        seeds, logs, _ = description
        if logs != self._logs:
            _load_logs().adopt_logging(*logs)
            self._logs = logs
            self._redirect_loguru()
        if self._seeds is None:
            self._seeds = seeds
            random_generators.import_seeded(seeds)

    def adopt_on_node(self, description: Description) -> None:
        """Call `adopt`, and pass the logging and the application on to nested tasks."""
        global _served
        self.adopt(description)
        _served = self._logs, description[2]

    @contextlib.contextmanager
    def initializing(self, key: int = 0) -> Iterator[None]:
        """Reseed after a block that calls `mark` and then runs an initializer.

        A generator that it seeds is spared while `load` gets this key, or always if the key is 0.
        """
        yield
        self._claims |= dict.fromkeys(self._marks.pop(threading.get_ident()).list_seeded(), key)
        self.finish_setup()

    def mark(self) -> None:
        """Note the generators, after the imports for an initializer and before its call."""
        self._marks[threading.get_ident()] = Marks()

    def mark_after(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """Return the initializer that `decode` unpickles, and call `mark`."""
        call = decode(*encoded)
        self.mark()
        return call

    def load(self, run: Callable[[], Any], initializers: Container[int]) -> Any:
        """Return a function that `run` unpickles. The modules that it imports may set a seed."""
        count, claims = len(sys.modules), self._claims
        function = run()
        self._claims = {name: key for name, key in claims.items() if not key or key in initializers}
        if count != len(sys.modules) or claims != self._claims or not self._reseedings:
            self.finish_setup()
        return function

    def finish_setup(self) -> None:
        """Reseed the generators that no initializer has seeded, and redirect loguru."""
        *others, number = self._identity
        seeds = random_generators.vary_seeds(self._seeds or {}, *others, self._reseedings)
        self._reseedings += 1
        random_generators.reseed(seeds, number, self._claims)
        self._redirect_loguru()

    def _redirect_loguru(self) -> None:
        if self._reseedings and (sinks := sys.modules.get("dsm_native._base.workers.loguru_sinks")):
            sinks.redirect()
