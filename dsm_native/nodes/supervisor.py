"""Starts, replaces and ends the node processes, in the cluster's owner.

The scheduler assigns and retries tasks. It asks the supervisor for what only a parent knows: how a
process exited and whether it will be replaced. Apart from start and end, only the collector thread
calls these methods, so Ctrl-C does not interrupt them.
"""

from __future__ import annotations

import time
from collections import deque

from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._native.handle import Handle
from dsm_native._native.mailbox import Mailbox
from dsm_native._native.members import report_exit, report_kill
from dsm_native._native.nodes import node_state, node_table
from dsm_native.exceptions import NodeLostError
from dsm_native.nodes.ended import NOT_REPLACED, Ended
from dsm_native.nodes.workers import END_TIMEOUT_S, Worker

ENDED_KEPT = 64


class Supervisor:
    """Who runs each node. `workers` grows with the node table: one per node id there ever was."""

    def __init__(self, handle: Handle, count: int, replaces: bool) -> None:
        self._handle = handle
        self._replaces = replaces  # whether a node that has died is started again
        self._epoch = 0  # of the node table as it was last followed
        self._ended: deque[Ended] = deque(maxlen=ENDED_KEPT)
        self.workers = [Worker(handle, node) for node in range(count)]

    def start_all(self) -> None:
        """Starts every node."""
        for worker in self.workers:
            worker.start()

    def started(self) -> bool:
        """Whether all are ready. NodeLostError if one ends or is late."""
        self._hear()
        for worker in self.workers:
            if not worker.ready and (worker.ended() or worker.overdue_start()):
                when = "before it ended" if worker.ending else f"within {START_TIMEOUT_S:g} s"
                raise NodeLostError(f"{worker.described()} was not ready {when}")
        return all(worker.ready for worker in self.workers)

    def end_all(self, wait: bool) -> None:
        """Ends the nodes' processes, or lets go of them."""
        deadline = time.monotonic() + END_TIMEOUT_S
        for worker in self.workers:
            if wait:
                worker.end(deadline)
            else:
                worker.let_go()

    # ---- for the scheduler -----------------------------------------------------------------------

    def nobody_left(self) -> bool:
        """Whether no node has a process, nor will have one."""
        return all(worker.given_up for worker in self.workers)

    def forsaken(self) -> list[int]:
        """Nodes that get no other process, whatever may still run."""
        return [worker.node for worker in self.workers if worker.forsaken]

    def given_up(self, node: int) -> Ended | None:
        """The last process of a node that gets no other."""
        if node >= len(self.workers):  # it has just been added
            return None
        worker = self.workers[node]
        if not worker.given_up:
            return None
        why = f"was started {worker.attempts} times in vain; a new call tries again"
        if worker.forsaken:
            why = NOT_REPLACED
        return Ended(node, worker.pid, worker.ending, why)

    def ended(self, node: int, pid: int) -> Ended:
        """How that process ended."""
        for ended in self._ended:
            if ended.pid == pid:
                return ended
        for worker in self.workers[node : node + 1]:
            if worker.pid == pid and worker.ended():
                return Ended(node, pid, worker.ending)
        return Ended(node, pid, "")

    def try_again(self) -> None:
        """Nodes that were started in vain are started again."""
        for worker in self.workers:
            worker.attempts = 0

    def waits_for_one(self) -> bool:
        """Whether a node is on its way, so that its coming or end is to be seen soon."""
        return any(not worker.ready and not worker.gone for worker in self.workers)

    def kill(self, node: int) -> None:
        """Ends a process that is of no use, and says who did."""
        report_kill(self._handle, node)
        self.workers[node].kill()

    def look_around(self, _wanted: bool) -> None:
        """One round: replaces who has ended, starts who is due."""
        self._follow_members()
        self._hear()
        for worker in self.workers:
            if worker.leaving and self._part(worker):
                continue
            if worker.process is None:
                self._start_if_due(worker)
                continue
            if worker.overdue_start():
                self.kill(worker.node)
            if worker.ended():
                self._replace(worker)

    def _hear(self) -> None:
        """Notes which processes have said that they are ready."""
        if all(worker.ready for worker in self.workers):
            return
        ready = {
            entry["pid"] for entry in self._handle.participants(clients=False) if entry["ready"]
        }
        for worker in self.workers:
            worker.ready = worker.process is not None and worker.pid in ready

    def _start_if_due(self, worker: Worker) -> None:
        if worker.given_up or time.monotonic() < worker.start_at:
            return
        try:
            worker.start()
        except OSError as error:
            worker.ending = f"it could not be started: {error}"
            worker.reap()

    def _replace(self, worker: Worker) -> None:
        if not worker.leaving:
            report_exit(self._handle, worker.node, worker.pid, worker.code)
        worker.forsaken = worker.leaving or not self._replaces
        self._ended.append(Ended(worker.node, worker.pid, worker.ending))
        worker.reap()
        self._start_if_due(worker)

    # ---- nodes that come and go ------------------------------------------------------------------

    def _follow_members(self) -> None:
        """Takes up nodes that were added and gives up those that are removed, by whomever."""
        if self._handle.epoch == self._epoch:
            return
        epoch, table = self._handle.epoch, node_table(self._handle)
        for node in range(max([len(self.workers) - 1, *table]) + 1):
            up = table.get(node, ("",))[0] == "up"
            if node == len(self.workers):
                worker = Worker(self._handle, node)
                worker.leave()
                self.workers.append(worker)
            worker = self.workers[node]
            if up and worker.leaving:
                if worker.process is not None:
                    return  # its former process is still to be reaped: again at the next look
                worker.arrive()
            elif not up and not worker.leaving:
                worker.leave()
        self._epoch = epoch

    def _part(self, worker: Worker) -> bool:
        """Sees a node off that is removed; True while there is nothing else to do for it."""
        if worker.process is None:
            return True
        if worker.ended():
            return False
        _, _, queued, begun = Mailbox(self._handle, worker.node).counts()
        if not queued + begun and node_state(self._handle, worker.node) in ("leaving", ""):
            worker.dismiss()
        return not worker.dismissed_for_long()
