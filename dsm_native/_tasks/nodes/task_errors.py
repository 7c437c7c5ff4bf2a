"""Errors for a task whose workers were lost. The messages name both task and process."""

from __future__ import annotations

from dataclasses import dataclass

from dsm_native._native.tasks.worker_channel import DISOWNED, Function, MapResults, Task
from dsm_native.exceptions import ClosedError, TaskTimeoutError, WorkerLostError

NOT_REPLACED = "is not replaced, because the cluster was created with recovery='none'"


@dataclass(frozen=True)
class Ended:
    """A node process that has exited."""

    node: int
    pid: int  # 0 if the node never had a process
    ending: str  # how the process exited, if that is known
    why: str = ""  # why no process replaces it
    is_cluster_down: bool = False  # an ownerless cluster cannot start its first node
    stack: str = ""  # the result of `WorkerStack.describe`

    def __str__(self) -> str:
        return f"node {self.node} (pid {self.pid}; {self.ending or 'it has ended'})"


def name_of_task(receiver: object, function: Function) -> str:
    """Return the name of the user's function that a task calls."""
    return (receiver.name if isinstance(receiver, MapResults) else None) or function.name


def interrupted(index: int, name: str) -> KeyboardInterrupt:
    """Return the exception for an abandoned task."""
    return KeyboardInterrupt(f"task {index} of {name}() was interrupted by its caller")


def describe_loss(task: Task, last: Ended, is_bystander: bool) -> str:
    """Say how a task has lost its process."""
    why = f"; it ran for longer than task_timeout={task.timeout:g} s" if task.is_late else ""
    if is_bystander:
        why = "; that process was killed to stop another task"
    times = "on" if task.tries <= 1 else f"{task.tries} times, last on"
    name = name_of_task(task.receiver, task.function)
    return f"task {task.index} of {name}() was lost {times} {last}{why}"


def lost(task: Task, last: Ended, is_bystander: bool) -> BaseException:
    """Return the exception for a task that has lost its process and has no retry left."""
    if task.retries == DISOWNED:
        return interrupted(task.index, name_of_task(task.receiver, task.function))
    remedy = "" if task.retries else ", so pass retries= if it is safe to run again"
    stack = "" if is_bystander else last.stack
    error = (TaskTimeoutError if task.is_late else WorkerLostError)(
        f"{describe_loss(task, last, is_bystander)}; retries={task.retries}{remedy}{stack}",
        pid=last.pid,
        ending=last.ending,
    )
    error._is_culprit = not is_bystander
    return error


def given_up(last: Ended) -> ClosedError | WorkerLostError:
    """Return the exception for tasks that have no node to run on."""
    if last.is_cluster_down:
        return ClosedError(f"no node process is left to run the task: {last.why}")
    return WorkerLostError(
        f"no node process is left to run the task: {last} {last.why}",
        pid=last.pid,
        ending=last.ending,
    )
