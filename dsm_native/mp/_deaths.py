"""Explains the death of a pool's worker, in the log and in the error of its call.

Only a pool's watcher thread uses this. It must work without a free descriptor, when imports fail.
"""

from __future__ import annotations

import signal
import sys
from contextlib import suppress

from dsm_native import exceptions
from dsm_native._base.exit_status import describe_exit
from dsm_native._base.log import warn
from dsm_native._base.log_forks import running_handlers
from dsm_native._base.standard_streams import dropping_unwritable_output
from dsm_native._base.workers.stacks import describe_final_stack
from dsm_native._native import steady_time as time
from dsm_native._native.mp.call_queue import WorkerGauge
from dsm_native.mp._stacks import OUTER_FILES, describe_activity, describe_items
from dsm_native.mp._worker import Program

WARNINGS_MAX = 10  # in one period
PERIOD_SECONDS = 10.0
RETRY_ADVICE = "; pass retries=1 if a call may safely start twice"


class Death:
    """The unexpected exit of a worker.

    Args:
        call: The function's name, first item and item count of the call that it had.
        is_isolated: Whether each item of that call has its own outcome.
        timeout: The `task_timeout` for which it was killed, or 0.
    """

    def __init__(
        self,
        pid: int,
        code: int | None,
        gauge: WorkerGauge,
        call: tuple[str, int, int] | None,
        is_isolated: bool,
        timeout: float,
    ) -> None:
        self.pid, self.call, self.timeout = pid, call, timeout
        self.code = -signal.SIGKILL if timeout else code
        self.ending = describe_exit(self.code) or "its exit status is unknown"
        self.activity = describe_activity(gauge, call)
        self.has_quit, self._is_isolated = gauge.has_quit, is_isolated
        self.is_interrupted = code == -signal.SIGINT or gauge.is_interrupted
        self.stack = describe_final_stack(gauge.stacks.read_final(), OUTER_FILES)

    def __str__(self) -> str:
        event = f"exceeded task_timeout={self.timeout:g}" if self.timeout else "died"
        return f"worker {self.pid} {event} while {self.activity}: {self.ending}"

    def describe_sequel(self, is_retried: bool) -> str:
        """Say what happens to the call."""
        if self.call is None:
            return "No call is affected"
        _, first, count = self.call
        subject = "The call" if count == 1 else f"The chunk of {describe_items(first, count)}"
        subject = "The item" if self._is_isolated else subject
        return f"{subject} {'runs again' if is_retried else 'fails'}"

    def create_error(self, program: Program, obstacle: str) -> BaseException:
        """Return the outcome of the call. `obstacle` is what prevents a retry, if not its count."""
        attempt = f"on its last attempt ({obstacle or f'retries={program.retries}'})"
        advice = RETRY_ADVICE * (not program.retries and not obstacle and not self.timeout)
        place = f"while {self.activity}{advice}{self.stack}"
        if self.timeout:
            message = f"a call ran for longer than task_timeout={self.timeout:g} {attempt} {place}"
            return exceptions.TaskTimeoutError(message, self.pid, self.ending)
        message = f"a call lost worker {self.pid} {attempt}: {self.ending} {place}"
        return program.errors.for_lost_worker(message, self.pid, self.ending)


class DeathLog:
    """Counts and logs deaths. Beyond a rate, one later warning sums up those without a retry."""

    def __init__(self) -> None:
        self.count = 0
        self._period_end = 0.0
        self._logged = self._omitted = 0
        self._last_text = ""

    def add(self, text: str, is_retried: bool = False) -> None:
        """Log one death."""
        self.flush()
        self.count += 1
        if not self._logged:
            self._period_end = time.monotonic() + PERIOD_SECONDS
        if is_retried or self._logged < WARNINGS_MAX:
            self._logged += 1
            log_warning(text)
        else:
            self._omitted += 1
            self._last_text = text

    def flush(self, *, is_final: bool = False) -> None:
        """Log the summary if the period or the pool has ended."""
        if is_final or time.monotonic() >= self._period_end:
            if self._omitted:
                log_warning(f"{self._omitted} more workers died. The last one: {self._last_text}")
            self._logged = self._omitted = 0


@dropping_unwritable_output()
def log_warning(text: str, once: object = None) -> None:
    """Log a warning from the watcher thread, which no error of a handler may end."""
    try:
        with running_handlers():
            warn("dsm_native.mp: %s", text, once=once)
    except Exception:  # `logging` cannot be imported, or a handler cannot open its file
        with suppress(Exception):
            sys.stderr.write(f"dsm_native.mp: {text}\n")
