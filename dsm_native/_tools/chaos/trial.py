"""One chaos run: start the workload, inject faults, wait for recovery, and check the results.

Clients are separate processes that exit when their standard input closes. Any other client exit is
a violation unless the cluster has shut down. Every fault that a client reports is also a violation.
The run removes its temporary directory at the end.
"""

from __future__ import annotations

import contextlib
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from dsm_native._cluster.cluster import Cluster, attach
from dsm_native._native import steady_time as time
from dsm_native._tools.chaos import keys, levels, load
from dsm_native._tools.chaos.injectors import INJURIES, Victim
from dsm_native._tools.chaos.plan import QUIET_S, Plan, check_promise
from dsm_native._tools.chaos.report import Report
from dsm_native.exceptions import DSMError, NodeLostError
from dsm_native.testing import UndecidedError, check_linearizable, merge
from dsm_native.testing.history import Operation

HEAL_S_MAX = 60.0
POLL_S = 0.02
CLIENT_END_S = 30.0
PROBLEMS_SHOWN = 5


class Load:
    """The client processes."""

    def __init__(self, cluster: str, folder: Path, plan: Plan) -> None:
        sizes = "small" if "corrupt" in plan.kinds else "large"
        self._arguments = [cluster, str(folder), str(plan.keys), sizes]
        self._next_seed = 1
        self._errors: list[str] = []  # for each client that has exited: its error, or ""
        self._running: list[subprocess.Popen[str]] = []
        for _ in range(plan.clients):
            self._running.append(self._start())
        for client in self._running:
            self._await_ready(client)

    def _start(self) -> subprocess.Popen[str]:
        seed, self._next_seed = self._next_seed, self._next_seed + 1
        return subprocess.Popen(
            [sys.executable, "-m", "dsm_native._tools.chaos.client", *self._arguments, str(seed)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,  # only this process gets Ctrl-C, and it stops the clients
        )

    @staticmethod
    def _await_ready(client: subprocess.Popen[str]) -> None:
        assert client.stdout is not None
        line = client.stdout.readline()
        if line.strip() != "ready":
            raise DSMError(f"chaos client (pid {client.pid}) exited before it was ready: {line!r}")

    def kill(self, draw: random.Random) -> int:
        """Kill a client and start its replacement."""
        client = self._running.pop(draw.randrange(len(self._running)))
        client.kill()
        self._errors.append(self._close(client))  # it may already have exited
        self._running.append(self._start())
        return client.pid

    @staticmethod
    def _close(client: subprocess.Popen[str]) -> str:
        try:
            output, _ = client.communicate(timeout=CLIENT_END_S)
        except subprocess.TimeoutExpired:
            client.kill()
            client.communicate()
            return f"client {client.pid} hung and was killed"
        return "" if client.returncode in (0, -9) else f"client {client.pid} ended: {output}"

    def end(self) -> list[str]:
        """Stop all clients and return descriptions of their failures."""
        self._errors += [self._close(client) for client in self._running]
        self._running = []
        return [text for text in self._errors if text]


def run(plan: Plan, tell: Callable[[str], None] = print) -> Report:
    """Run a chaos plan, and block until it ends and the cluster has recovered.

    Ctrl-C stops the faults, and the operations recorded so far are still checked.

    Args:
        plan: The settings of the run.
        tell: Called with one line of text per fault.

    Returns:
        The report, which includes every failure after the run started.

    Raises:
        DSMError: If the cluster cannot be opened.
        UsageError: If the plan has faults that the cluster does not guarantee to survive.
    """
    with tempfile.TemporaryDirectory(prefix="dsm-chaos-") as folder:
        if plan.name is not None:
            with attach(plan.name) as cluster:
                return _Trial(plan, cluster, Path(folder), tell).run()
        with Cluster(
            nodes=plan.nodes, replication_factor=plan.replication_factor, faults=True
        ) as cluster:
            return _Trial(plan, cluster, Path(folder), tell).run()


class _Trial:
    def __init__(
        self, plan: Plan, cluster: Cluster, folder: Path, tell: Callable[[str], None]
    ) -> None:
        self.plan, self.cluster, self.folder, self.tell = plan, cluster, folder, tell
        self.report = Report(plan.seed)
        self.draw = random.Random(plan.seed)

    def run(self) -> Report:
        self.cluster.faults._check_enabled()
        check_promise(self.plan, self.cluster)
        load.set_up(self.cluster)
        if "links" in self.plan.kinds:
            load.set_up_levels(self.cluster, self.folder)
        failures = len(self.cluster.failures())
        clients = Load(self.cluster.name, self.folder, self.plan)
        try:
            began = time.monotonic()
            time.sleep(QUIET_S)
            first_fault_at = time.monotonic_ns()
            victim = Victim(self.cluster, self.draw, clients.kill, len(self.cluster.nodes))
            try:
                self._inject_faults(victim, began + QUIET_S + self.plan.seconds)
            except KeyboardInterrupt:
                self.report.interrupted = True
                self.tell("interrupted: checking the operations recorded so far")
            self._heal(victim)
            self.report.seconds = time.monotonic() - began
        finally:
            self.report.violations += clients.end()
        self.report.failures = len(self.cluster.failures()) - failures
        self._check_results(first_fault_at)
        load.clear_up(self.cluster)
        return self.report

    def _inject_faults(self, victim: Victim, end: float) -> None:
        began = time.monotonic()
        rounds = 0
        while time.monotonic() < end and rounds != self.plan.rounds:
            kind = self.draw.choice(self.plan.kinds)
            done = None
            try:
                done = INJURIES[kind](victim)
            except DSMError as error:
                early = isinstance(error, NodeLostError) and kind not in ("add", "remove")
                if not early:  # otherwise the target exited before the fault
                    self.report.violations.append(f"{kind}: {type(error).__name__}: {error}")
            if done:
                rounds += 1
                self.report.injuries[kind] += 1
                self.tell(f"{time.monotonic() - began:8.3f} s  {done}")
            self._wait(victim, min(self.draw.expovariate(1 / self.plan.gap), 4 * self.plan.gap))
            if victim.is_damaged and self._has_recovered(victim):
                self._repair(victim)

    def _wait(self, victim: Victim, seconds: float) -> None:
        """Sleep, and resume the processes whose pause has expired."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            time.sleep(min(left, POLL_S))
            self._resume_paused(victim)

    def _resume_paused(self, victim: Victim) -> None:
        if not victim.paused:
            return
        now = time.monotonic()
        for info in self.cluster.nodes:
            pause = victim.paused.get(info.id)
            if pause is None:
                continue
            if info.incarnation != pause.incarnation:  # it was detected and replaced
                del victim.paused[info.id]
            elif now >= pause.until:
                with contextlib.suppress(NodeLostError):  # it was detected just now
                    self.cluster.faults.resume(info.id)
                del victim.paused[info.id]

    def _has_recovered(self, victim: Victim) -> bool:
        return len(victim.alive()) == len(self.cluster.nodes) and not victim.paused

    def _repair(self, victim: Victim) -> None:
        """Repair undetected corruption with one check. A second check must find none."""
        self.report.repaired += self.cluster.check(repair=True).repaired
        report = self.cluster.check()
        for text in report.messages[:PROBLEMS_SHOWN]:
            self.report.violations.append(f"after a repair: {text}")
        victim.is_damaged = False

    def _heal(self, victim: Victim) -> None:
        began = time.monotonic()
        self.cluster.links.heal()
        while not self._has_recovered(victim):
            if time.monotonic() - began > HEAL_S_MAX:
                states = ", ".join(f"{info.id} {info.state}" for info in self.cluster.nodes)
                self.report.violations.append(f"not recovered after {HEAL_S_MAX:.0f} s: {states}")
                break
            self._wait(victim, POLL_S)
        self.report.healed_s = time.monotonic() - began
        if victim.is_damaged:  # it had to wait while nodes were missing
            self._repair(victim)

    def _check_results(self, first_fault_at: int) -> None:
        for line in load.journal_lines(self.folder, "stalls"):
            stalls = self.report.quiet if line["at_ns"] < first_fault_at else self.report.stalls
            stalls.note(line["call"], line["took_ns"])
        for line in load.journal_lines(self.folder, "faults"):
            self.report.violations.append(f"{line['call']}: {line['kind']}: {line['text']}")
        history = merge(self.folder)
        self.report.operations = len(history)
        self.report.open_operations = sum(operation.is_open for operation in history)
        try:
            verdict = check_linearizable([*history, *self._last_words(history)])
            if not verdict:
                self.report.violations.append(str(verdict))
        except UndecidedError as error:
            self.report.violations.append(f"the history could not be checked: {error}")
        except (DSMError, keys.TornError) as error:
            self.report.violations.append(f"at the end: {type(error).__name__}: {error}")
        if "links" in self.plan.kinds:
            self._check_levels()
        for text in self.cluster.check().messages[:PROBLEMS_SHOWN]:
            self.report.violations.append(f"at the end: {text}")

    def _check_levels(self) -> None:
        for level in levels.LEVELS:
            try:
                operations, wrong = levels.check_history(self.cluster, self.folder, level)
            except DSMError as error:
                operations, wrong = 0, f"{type(error).__name__}: {error}"
            self.report.operations += operations
            if wrong:
                self.report.violations.append(f"{level}: {wrong}")

    def _last_words(self, history: list[Operation]) -> list[tuple[object, ...]]:
        """Read every key at the end of the run."""
        now = time.monotonic_ns()
        region = self.cluster.region(load.REGION)
        words: list[tuple[object, ...]] = []
        for serial, key in enumerate(sorted({operation.key for operation in history})):
            value = region.get(key)
            shown = keys.serial_of(value) if isinstance(value, bytes) else value
            words.append(
                ("the survivor", "get", key, shown, now + 2 * serial, now + 2 * serial + 1)
            )
        return words
