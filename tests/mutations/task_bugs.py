"""Mutations of mailboxes, the restart rule and the scheduler."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a worker revives a doomed attempt",
        "mailboxes",
        "mem/attempt.h",
        " || before == DSM_ATTEMPT_DOOMED;",
        ";",
    ),
    Bug(
        "a call that has returned can time out",
        "mailboxes",
        "mem/attempt.h",
        "dsm_attempt_phase_of(state) != DSM_ATTEMPT_RUNNING",
        "dsm_attempt_phase_of(state) < DSM_ATTEMPT_RUNNING",
    ),
    Bug(
        "the start of a call forgets its interrupt",
        "mailboxes",
        "mem/attempt.h",
        "next | (state & DSM_ATTEMPT_INTERRUPTED)",
        "next",
    ),
    Bug(
        "the queued tasks of a slot's previous sender start",
        "mailboxes",
        "mem/mailbox.c",
        "dsm_attempt_release(&box->attempts[slot]);",
        "",
    ),
    Bug(
        "a ring ignores its padding when it checks for space",
        "mailboxes",
        "mem/mailbox.c",
        "used + padding + need >",
        "used + need >",
    ),
    Bug(
        "a process that has served does not reset the failed starts",
        "restarts",
        "node/restart.h",
        "return (dsm_restart){0};",
        "return (dsm_restart){.failed_starts = failed_starts};",
    ),
    Bug(
        "failed starts never fail the waiting calls",
        "restarts",
        "node/restart.h",
        "count >= DSM_RESTART_GIVES_UP_AT",
        "false",
    ),
    Bug(
        "a lost task gets one retry too many",
        "scheduler",
        "_tasks/scheduling/scheduler.py",
        "task.tries > task.retries",
        "task.tries > task.retries + 1",
    ),
    Bug(
        "the kill of another task uses up a retry",
        "scheduler",
        "_tasks/scheduling/scheduler.py",
        "is_doomed and not task.is_late",
        "False",
    ),
    Bug(
        "an interrupted attempt yields its result",
        "scheduler",
        "_native/tasks/worker_endpoint.pyx",
        "self.finish(to) or kind != RECORD_RESULT",
        "self.finish(to) or True",
    ),
    Bug(
        "a lane admits one task too many",
        "scheduler",
        "_native/tasks/lanes.pxi",
        "min(self.width, len(serving))",
        "min(self.width + 1, len(serving))",
    ),
)
