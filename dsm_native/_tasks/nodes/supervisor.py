"""Starts, replaces and ends the node processes, in the cluster's owner.

The scheduler assigns and retries tasks. It asks the supervisor for what only a parent knows: how a
process exited and whether it will be replaced. Apart from start and end, only the collector thread
calls these methods, so Ctrl-C does not interrupt them.
"""

from __future__ import annotations

from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._base.workers.restart import find_ready_pids
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_exit, report_kill
from dsm_native._native.cluster.nodes import node_state, worker_table
from dsm_native._native.lifetime import limits
from dsm_native._native.tasks.mailbox import Mailbox
from dsm_native._tasks.nodes.status import NodeStatus
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native._tasks.nodes.task_errors import NOT_REPLACED, Ended
from dsm_native._tasks.nodes.workers import Worker
from dsm_native.exceptions import NodeLostError


class Supervisor(NodeStatus):
    """The processes of all nodes. `workers` has one entry for each node id ever used."""

    def __init__(self, handle: Handle, count: int, replaces: bool) -> None:
        super().__init__(handle)
        self._replaces = replaces  # whether a node that has died is started again
        self._epoch = 0  # of the node table at the last `_follow_members`
        self.workers = [Worker(handle, node) for node in range(count)]

    def start_early(self) -> None:
        """Start the processes of a cluster that is being filled. They join at `start_all`."""
        for worker in self.workers:
            worker.start(is_early=True)

    def end_early(self) -> None:
        """Kill the processes that still wait for `start_all`."""
        for worker in self.workers:
            if worker.is_early:
                worker.end(deadline=0)

    def start_all(self) -> None:
        """Start every node, or admit its early process."""
        for worker in self.workers:
            if worker.is_early:
                worker.admit()
            else:
                worker.start()

    def started(self) -> bool:
        """Return whether all nodes are ready. Raises NodeLostError if one exits or is late."""
        self._update_ready()
        for worker in self.workers:
            if not worker.ready and (worker.ended() or worker.overdue_start()):
                when = "before it ended" if worker.ending else f"within {START_TIMEOUT_S:g} s"
                raise NodeLostError(f"{worker.described()} was not ready {when}")
        return all(worker.ready for worker in self.workers)

    def end_all(self, wait: bool) -> None:
        """Wait for the node processes to exit, or leave them running."""
        deadline = time.monotonic() + limits.KILL_S
        for worker in self.workers:
            if wait:
                worker.end(deadline)
            else:
                worker.let_go()

    # ---- for the scheduler -----------------------------------------------------------------------

    def no_node_left(self) -> bool:
        """Return whether no node has a process or will get one."""
        for worker in self.workers:  # noqa: SIM110 - called for each task
            if worker.process is not None or not worker.given_up:
                return False
        return True

    def retired(self) -> list[int]:
        """Return the nodes that will not be restarted, even if they still run."""
        return [worker.node for worker in self.workers if worker.retired]

    def given_up(self, node: int) -> Ended | None:
        """Return the last process of a node that will not be restarted."""
        if node >= len(self.workers):  # it has just been added
            return None
        worker = self.workers[node]
        if not worker.given_up:
            return None
        count = worker.restarts.failed_starts
        why = f"failed to start {count} times; the next submission tries again"
        if worker.retired:
            why = NOT_REPLACED
        return Ended(node, worker.pid, worker.ending, why)

    def watch(self, node: int, pid: int) -> None:
        """Do nothing, because a parent needs no pidfd."""

    def _read_record(self, node: int, pid: int) -> int | None:
        for worker in self.workers[node : node + 1]:
            worker.ended()
            if worker.ended_pid == pid:
                return worker.code
        return super()._read_record(node, pid)

    def try_again(self) -> None:
        """Allow new attempts for the nodes that failed to start."""
        for worker in self.workers:
            worker.restarts.reset()

    def waits_for_one(self) -> bool:
        """Return whether a node is starting, so that it will soon be ready or exit."""
        return any(not worker.ready and not worker.gone for worker in self.workers)

    def kill(self, node: int) -> None:
        """Kill an unusable process and record which process killed it."""
        report_kill(self._handle, node)
        self.workers[node].kill()

    def check_processes(self, _wanted: bool) -> None:
        """Replace the processes that have exited, and start those that are due."""
        self._follow_members()
        self._update_ready()
        for worker in self.workers:
            if worker.leaving and self._advance_removal(worker):
                continue
            if worker.process is None:
                self._start_if_due(worker)
                continue
            if worker.overdue_start():
                self.kill(worker.node)
            if worker.ended():
                self._replace(worker)

    def _update_ready(self) -> None:
        """Record which processes have marked themselves as ready."""
        if all(worker.ready for worker in self.workers):
            return
        ready = find_ready_pids(self._handle)
        for worker in self.workers:
            worker.ready = worker.process is not None and worker.pid in ready

    def _start_if_due(self, worker: Worker) -> None:
        if worker.given_up or worker.restarts.pause or not may_start(self._handle, is_awaited=True):
            return
        try:
            worker.start()
        except OSError as error:
            worker.ending = f"it could not be started: {error}"
            worker.reap()

    def _replace(self, worker: Worker) -> None:
        self._update_ready()  # it may have become ready just before its exit
        if not worker.leaving:
            report_exit(self._handle, worker.node, worker.pid, worker.code)
        worker.retired = worker.leaving or not self._replaces
        worker.reap()
        self._start_if_due(worker)

    # ---- nodes that come and go ------------------------------------------------------------------

    def _follow_members(self) -> None:
        """Update `workers` after any process has added or removed nodes."""
        if self._handle.epoch == self._epoch:
            return
        epoch, table = self._handle.epoch, worker_table(self._handle)
        for node in range(max([len(self.workers) - 1, *table]) + 1):
            up = table.get(node, ("",))[0] == "up"
            if node == len(self.workers):
                worker = Worker(self._handle, node)
                worker.leave()
                self.workers.append(worker)
            worker = self.workers[node]
            if up and worker.leaving:
                if worker.process is not None:
                    return  # its previous process must be reaped first; the next round retries
                worker.arrive()
            elif not up and not worker.leaving:
                worker.leave()
        self._epoch = epoch

    def _advance_removal(self, worker: Worker) -> bool:
        """Advance the removal of a node. Return False if its process must be reaped now."""
        if worker.process is None:
            return True
        if worker.ended():
            return False
        _, _, queued, begun = Mailbox(self._handle, worker.node).counts()
        if not queued + begun and node_state(self._handle, worker.node) in ("leaving", ""):
            worker.dismiss()
        return not worker.dismissed_for_long()
