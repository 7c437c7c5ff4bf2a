"""Follows the attempts of a batch under Dask, which neither counts nor interrupts them.

- Before it starts, an attempt asks the scheduler how the previous one has ended.
- Dask removes a retiring worker at once, and starts its tasks elsewhere. That worker therefore
  finishes the entries that have started, and hands its replies to the scheduler. The next attempt
  returns such a reply. If none comes, it runs the batch again unless `retries` is 0. A worker that
  closes in order counts as retiring, because `cluster.scale()` may only close it.
- The submitter sends the entries that a retiring worker has not started again, in a new batch.
- A running attempt polls its worker's own state to learn of a cancellation or a retirement.
"""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from typing import Any

from dsm_native._base.per_process import declare_lock
from dsm_native._native import steady_time as time
from dsm_native.exceptions import WorkerLostError
from dsm_native.scale._boards import SWEEP_S, call_scheduler

POLL_S = 0.1
SILENCE_S = 5.0  # after which a retired worker counts as gone
HANDOVER_S = 30.0  # Dask waits as long for the threads of a closing worker
_HANDLER = _PLUGIN = "dsm_attempts"
RECORD_S = 60.0  # a task and the request about it take different routes to the scheduler


def _serialize(data: bytes) -> Any:
    return import_module("distributed.protocol").to_serialize(data)


# ---- in the scheduler ----------------------------------------------------------------------------


@dataclass
class _Record:
    worker: str
    losses: int = 0
    created_at: float = field(default_factory=time.monotonic)
    heard_at: float = 0.0  # of the retired worker
    reply: bytes | None = None


class _Records:
    """The latest attempt of each batch that the scheduler still has."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self._records = scheduler, dict[str, _Record]()
        self._withdrawn: dict[str, float] = {}  # with the time of the request

    async def serve(self, worker: str = "", run: str = "", replies: Any = None) -> dict[str, Any]:
        if not worker:
            return {"withdrawn": self._withdraw(run)}
        if not run:
            return self._take_over(worker, replies)
        if worker not in self._scheduler.workers:  # the scheduler has resolved any host name
            with contextlib.suppress(OSError):
                worker = self._scheduler.coerce_address(worker)
        return {"address": worker, **self._begin(worker, run)}

    def _withdraw(self, run: str) -> bool:
        if run in self._records:
            return False
        self._expect_sweep()
        self._withdrawn[run] = time.monotonic()
        return True

    def _expect_sweep(self) -> None:
        if not (self._records or self._withdrawn):
            asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def _begin(self, worker: str, run: str) -> dict[str, Any]:
        if worker not in self._scheduler.workers or run in self._withdrawn:
            return {"step": "cancel"}
        if (record := self._records.get(run)) is None:
            self._expect_sweep()
            self._records[run] = _Record(worker)
            return {"step": "start"}
        if record.reply is not None:
            return {"step": "return", "reply": _serialize(record.reply)}
        if is_planned := bool(record.heard_at) or self._has_retired(record.worker):
            record.heard_at = record.heard_at or time.monotonic()
            if time.monotonic() < record.heard_at + SILENCE_S:
                return {"step": "wait"}
        self._records[run] = _Record(worker, losses := record.losses + (not is_planned))
        return {"step": "repeat", "losses": losses, "worker": record.worker, "planned": is_planned}

    def _take_over(self, worker: str, replies: dict[str, bytes | None]) -> dict[str, Any]:
        """Store the replies of a retired worker. Return the batches that it should finish."""
        wanted = []
        for run, reply in replies.items():
            record = self._records.get(run)
            if record is not None and record.worker == worker and run in self._scheduler.tasks:
                record.heard_at, record.reply = time.monotonic(), reply
                wanted += [run] if reply is None else []
        return {"wanted": wanted}

    def _has_retired(self, worker: str) -> bool:
        events = [event for _, event in self._scheduler.get_events(worker) if type(event) is dict]
        states = [one["status"] for one in events if one.get("action") == "worker-status-change"]
        return bool(states) and states[-1].startswith("closing")

    def _sweep(self) -> None:
        tasks, due = self._scheduler.tasks, time.monotonic() - RECORD_S
        for run, record in [*self._records.items()]:
            if run not in tasks:
                record.reply = None
                if record.created_at < due:  # until then, a withdrawal may be under way
                    del self._records[run]
        self._withdrawn = {
            run: at for run, at in self._withdrawn.items() if run in tasks or at > due
        }
        if self._records or self._withdrawn:
            asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)


def install_attempts(dask_scheduler: Any = None) -> None:
    """Add the handler to Dask's scheduler."""
    dask_scheduler.handlers.setdefault(_HANDLER, _Records(dask_scheduler).serve)


def withdraw_run(client: Any, name: str) -> bool:
    """In the submitter, prevent the start of a batch. Return False if it has started."""
    return bool(call_scheduler(client, _HANDLER, install_attempts, run=name)["withdrawn"])


# ---- in a worker ---------------------------------------------------------------------------------


_addresses: dict[str, str] = {}  # under which the scheduler lists this process's workers, by id


def _find_address(worker: Any) -> str:
    return _addresses.get(worker.id) or str(worker.contact_address or worker.address)


class Attempt:
    """One run of a batch. Without a worker of Dask, no event concerns it."""

    def __init__(self, worker: Any = None, name: str = "") -> None:
        self._worker, self._name = worker, name
        self.address: str | None = worker and _find_address(worker)
        self.is_wanted = True
        self.reply: Any = None

    def is_leaving(self) -> bool:
        """Return whether the worker is about to exit."""
        return self._worker is not None and self._worker.status.name not in ("running", "paused")

    def check(self) -> None:
        """Raise CancelledError if no process waits for the reply."""
        task = self._worker and self._worker.state.tasks.get(self._name)
        if not self.is_wanted or (task and task.state == "cancelled"):
            raise CancelledError


_current, _installing = threading.local(), declare_lock()


def get_attempt() -> Attempt:
    """Return the attempt that this thread runs."""
    return getattr(_current, "attempt", None) or Attempt()


async def _hand_over(worker: Any, attempts: dict[str, Attempt]) -> None:
    if attempts:  # the scheduler would answer that it does not know this worker
        worker.periodic_callbacks["heartbeat"].stop()
    while attempts:
        replies = {
            run: one.reply and _serialize(pickle.dumps(one.reply, 5))
            for run, one in attempts.copy().items()
        }
        request = getattr(worker.scheduler, _HANDLER)(worker=_find_address(worker), replies=replies)
        wanted = (await asyncio.wait_for(request, SILENCE_S))["wanted"]
        for run in replies.keys() - set(wanted):
            attempts.pop(run, Attempt()).is_wanted = False
        await asyncio.sleep(POLL_S if attempts else 0)


@cache
def _define_plugin() -> Any:
    from distributed import WorkerPlugin

    class Attempts(WorkerPlugin):
        """The worker's attempts whose replies may not have reached the submitter."""

        def __init__(self) -> None:
            self.attempts: dict[str, Attempt] = {}

        def transition(self, key: Any, start: str, finish: str, **_: Any) -> None:  # noqa: ARG002
            if finish == "forgotten":
                self.attempts.pop(key, Attempt()).is_wanted = False

        async def teardown(self, worker: Any) -> None:
            with contextlib.suppress(Exception):  # the scheduler has gone, or the time is over
                await asyncio.wait_for(_hand_over(worker, self.attempts), HANDOVER_S)
            for attempt in self.attempts.copy().values():
                attempt.is_wanted = False

    return Attempts


def _list_attempts(worker: Any) -> dict[str, Attempt]:
    from distributed.utils import sync

    with _installing.get():
        if (plugin := worker.plugins.get(_PLUGIN)) is None:
            sync(
                worker.loop, worker.plugin_add, plugin=(plugin := _define_plugin()()), name=_PLUGIN
            )
    attempts: dict[str, Attempt] = plugin.attempts
    return attempts


def _ask_scheduler(worker: Any, attempt: Attempt, name: str) -> dict[str, Any]:
    while True:
        request = {"worker": _find_address(worker), "run": name}
        answer: dict[str, Any] = call_scheduler(worker, _HANDLER, install_attempts, **request)
        attempt.address = _addresses[worker.id] = answer["address"]
        if answer["step"] != "wait":
            return answer
        attempt.check()
        time.sleep(POLL_S)


def run_attempt(name: str, retries: int, run: Callable[..., Any], *arguments: Any) -> Any:
    """Return the reply of a batch, and run it at most as often as `retries` allows."""
    from distributed import get_worker

    attempt = Attempt(worker := get_worker(), name)
    attempts, event = _list_attempts(worker), ""
    try:
        attempts[name] = _current.attempt = attempt
        answer = _ask_scheduler(worker, attempt, name)
        if answer["step"] == "cancel":
            raise CancelledError
        if answer["step"] == "repeat":
            event = "exited during its retirement" if answer["planned"] else "was lost"
            event = f"the host of worker {answer['worker']} {event}"
            if not retries or answer["losses"] > retries:
                raise WorkerLostError(
                    f"cannot complete the call: {event} on the last attempt (retries={retries}); "
                    "check the hosts' logs, or raise retries"
                )
        reply = pickle.loads(answer["reply"]) if answer["step"] == "return" else run(*arguments)
        if event:
            reply.notices.append(f"{event}, so its calls have run again (retries={retries})")
        attempt.reply = reply
        return reply
    except BaseException:
        attempts.pop(name, None)
        raise
    finally:
        _current.attempt = None
