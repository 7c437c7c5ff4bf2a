"""Errors for a task whose workers were lost. The messages name both task and process."""

from __future__ import annotations

from dataclasses import dataclass

from dsm_native._native.worker_channel import DISOWNED, Function, Task
from dsm_native.exceptions import WorkerLostError

NOT_REPLACED = "is not replaced, because the cluster was created with recovery='none'"


@dataclass(frozen=True)
class Ended:
    """A node process that has exited."""

    node: int
    pid: int  # 0 if the node never had a process
    ending: str  # how the process exited, if that is known
    why: str = ""  # why no process replaces it

    def __str__(self) -> str:
        return f"node {self.node} (pid {self.pid}; {self.ending or 'it has ended'})"


def described(index: int, function: Function) -> str:
    """Describe a task for error messages, as its submitter knows it."""
    return f"task {index} of {function.name}()"


def interrupted(index: int, function: Function) -> KeyboardInterrupt:
    """Return the exception for an abandoned task."""
    return KeyboardInterrupt(f"{described(index, function)} was interrupted by its caller")


def lost(task: Task, last: Ended, late: object) -> BaseException:
    """Return the exception for a task that lost its process too often."""
    if task.retries == DISOWNED:
        return interrupted(task.index, task.function)
    why = f"; it ran for longer than task_timeout={task.timeout:g} s" if task is late else ""
    return WorkerLostError(
        f"{described(task.index, task.function)} was lost {task.tries} times, last on {last}{why}; "
        f"retries={task.retries}",
        pid=last.pid,
        ending=last.ending,
    )


def given_up(last: Ended) -> WorkerLostError:
    """Return the exception for tasks that have no node to run on."""
    return WorkerLostError(
        f"no node process is left to run the task: {last} {last.why}",
        pid=last.pid,
        ending=last.ending,
    )
