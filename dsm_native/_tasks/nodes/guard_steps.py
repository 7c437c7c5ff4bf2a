"""The steps of the guard, which guard.py describes and starts.

The guard imports this file without the package.
"""

import _thread
import fcntl
import os
import sys
import time

if __package__:
    import signal

    from dsm_native._base.lifetime import unit
    from dsm_native._native.lifetime import header, limits, rules
    from dsm_native._tasks.nodes import store_server, user
else:
    signal = __import__("_signal")  # the enums of `signal` would take a third of the start
    header, limits, rules = map(__import__, ("header", "limits", "rules"))
    store_server, unit, user = map(__import__, ("store_server", "unit", "user"))

KEEPING = header.KEEPING
POLL_S = 0.25
STOP_POLL_S = 0.05
RETRY_S = 5.0
HELD_PAUSE_MAX_S = 60.0  # between the checks of a cluster that its data holds
OVERDUE_S = 1.0  # how late a client's periodic checkpoint may be
FIRST_SAVE_S = 30.0  # after the last client
NO_STARTS_S = 3.0  # after SIGTERM; a client that still waits for a call then gets its process
NO_BACKGROUND_STARTS_S = 30.0
STOP_S = 90.0  # systemd's timeout; clients that outlive it were not asked to stop
MISSED_S = 1.0  # a worker that started so shortly before the guard's signal may have got none


def _read_clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _log(text: str) -> None:
    import syslog  # the guard outlives the readers of its starter's output

    syslog.openlog("dsm_native", syslog.LOG_PID)
    syslog.syslog(syslog.LOG_ERR, text)


def _run_despite_stop(command: list[str]) -> tuple[int, list[str]]:
    """Run a command with SIGTERM blocked. Return its exit status and its lines of errors."""
    reading, writing = os.pipe()
    with open(reading, errors="replace") as errors:
        try:
            output = [(os.POSIX_SPAWN_DUP2, writing, 2)]
            pid = os.posix_spawn(
                command[0], command, os.environ, file_actions=output, setsigmask=[signal.SIGTERM]
            )
        finally:
            os.close(writing)
        lines = errors.read().strip().splitlines()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), lines


class Guard:
    """The guard of the cluster whose control segment is open as the given descriptor."""

    def __init__(self, descriptor: int, grace_s: float) -> None:
        self.descriptor = descriptor
        self.grace_s = grace_s
        self.has_failed = False
        self.path = self.cluster = ""
        self.command: list[str] = []
        self.warnings: list[str] = []  # those of the latest action
        self.is_stopping = False
        self.unit = unit.find_unit()
        self.may_have_workers = True
        self.held_pause_s = POLL_S

    @property
    def interval_s(self) -> float:
        """The seconds between checkpoints, or 0 without a schedule."""
        return self.read_seconds("schedule")

    @property
    def may_be_held(self) -> bool:
        """Whether only _cluster/expiry.py can tell that the cluster may end."""
        return header.read(self.descriptor, "held") != 0

    @property
    def inode(self) -> str:
        """The argument by which an action distinguishes the cluster from a later one."""
        return str(os.fstat(self.descriptor).st_ino)

    def lock(self, number: int, kind: int) -> bool:
        """Set or release a file lock. Return False if another process has it."""
        try:
            unit.file_lock(self.descriptor, unit.F_OFD_SETLK, kind, number)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def act(self, *words: str) -> str:
        """Run one of _guard_actions.py, and log its new warnings. Return its error, or ""."""
        try:
            status, lines = _run_despite_stop([*self.command, *words])
        except OSError as error:
            return str(error)
        if status:
            return lines[-1] if lines else f"exit status {status}"
        for line in lines:
            if line not in self.warnings:
                _log(line)
        self.warnings = lines
        return ""

    def save(self, *action: str) -> bool:
        """Take a checkpoint if the cluster has a schedule. Return False if that fails."""
        error = "" if not self.interval_s or self.gone() else self.act(*action or ["save"])
        if error and not self.has_failed and not self.gone():
            advice = rules.describe_rescue(self.cluster)
            _log(f"cannot save cluster {self.cluster!r}: {error}; {advice}")
        self.has_failed = bool(error)
        return not error

    def needs_saving(self, event: str) -> bool:
        """Return whether the rules require a checkpoint for the event."""
        state = rules.UNSAVED if header.is_unsaved(self.descriptor) else rules.SAVED
        return rules.decide(event, state) == rules.SAVE

    def save_periodically(self) -> None:
        """Take the checkpoints that are overdue, for example because no client has a timer."""
        seen, since = header.read(self.descriptor, "saved_at"), time.monotonic()
        while True:
            time.sleep(POLL_S if self.interval_s else OVERDUE_S)
            saved_at, now = header.read(self.descriptor, "saved_at"), time.monotonic()
            if self.has_clients():
                header.record_use(self.descriptor, now)
            pause_s = max(self.interval_s + OVERDUE_S, RETRY_S * self.has_failed)
            if saved_at != seen or not self.interval_s or self.is_stopping:
                seen, since = saved_at, now
            elif now > since + pause_s and self.needs_saving(rules.INTERVAL):
                self.save("save-overdue", str(saved_at))
                since = time.monotonic()

    def start_thread(self, method: str) -> None:
        """Run a method in a thread that blocks SIGTERM, which must interrupt the main thread."""

        def run() -> None:
            starting.release()
            getattr(self, method)()

        starting = _thread.allocate_lock()  # see `start_native` in _base/threads.py
        starting.acquire()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        _thread.start_new_thread(run, ())
        starting.acquire(timeout=RETRY_S)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def has_clients(self) -> bool:
        """Whether a process keeps the cluster alive."""
        return unit.is_locked(self.descriptor, KEEPING)

    def read_seconds(self, field: str) -> float:
        """Read a duration or a time from the header."""
        return header.read_seconds(self.descriptor, field)

    def terminate(self, *_: object) -> None:
        """Handle SIGTERM, which all processes of a unit get."""
        began, self.is_stopping, self.has_failed = _read_clock(), True, False
        self.lock(KEEPING, fcntl.F_UNLCK)
        self.forbid_starts(awaited=True, background=True)
        self.count_stop()
        while self.await_clients(began):
            self.forbid_starts(awaited=True, background=True)
            self.end_workers(began)
            self.count_stop()
            is_saved = self.save()
            if not self.list_clients():
                stays = self.read_seconds("linger") or self.has_clients()
                event = rules.LEAVE if stays else rules.LAST_LEAVE
                if rules.may_remove(event, is_saved) and not self.gone():
                    self.act(*["expire"] if self.may_be_held else ["remove", self.inode])
                sys.exit(not is_saved)
        self.forbid_starts(awaited=False, background=False)
        self.is_stopping = False

    def forbid_starts(self, *, awaited: bool, background: bool) -> None:
        """Choose which starts of nodes and residents the unit's processes must postpone."""
        for first, is_set in (unit.NO_BACKGROUND_STARTS, background), (unit.NO_STARTS, awaited):
            self.lock(first + self.unit, fcntl.F_RDLCK if is_set else fcntl.F_UNLCK)

    def count_stop(self) -> None:
        """Excuse the running detached tasks, unless they are those of another unit."""
        if self.may_have_workers or not unit.is_locked(self.descriptor, unit.GUARD, unit.UNITS):
            unit.count_stop(self.descriptor)

    def list_clients(self) -> list[float]:
        """Return the start times of the unit's clients."""
        is_used = self.has_clients() and not self.gone()
        attached = unit.list_attached(self.descriptor) if is_used else {}
        return [start for pid, start in attached.items() if not unit.is_worker(pid, self.cluster)]

    def await_clients(self, began: float) -> bool:
        """Wait until the unit has no client. Return False if the unit continues instead."""
        deadline, save_at = began + STOP_S, began + limits.SIGTERM_S
        while starts := self.list_clients():
            now, is_draining = _read_clock(), min(starts) <= began
            if not is_draining:  # the service has been started again
                deadline = min(deadline, now + RETRY_S)
            if now > deadline:
                return False
            self.forbid_starts(
                awaited=is_draining and now < began + NO_STARTS_S,
                background=is_draining and now < began + NO_BACKGROUND_STARTS_S,
            )
            if now > save_at:  # SIGKILL may come first
                self.save()
                save_at = _read_clock() + limits.SIGTERM_S
            time.sleep(STOP_POLL_S)
        return True

    def end_workers(self, began: float) -> None:
        """Pass the signal on to the workers that started too late for it, and wait for all."""
        deadline, signaled = _read_clock() + limits.SIGTERM_S, set()
        while _read_clock() < deadline:
            workers = unit.list_workers(self.descriptor, self.cluster, self.path)
            if not workers or self.list_clients():
                return
            for pid, start in workers.items():
                if start > began - MISSED_S and pid not in signaled:
                    signaled.add(pid)
                    try:
                        os.kill(pid, signal.SIGTERM)
                    except OSError:
                        continue
            time.sleep(STOP_POLL_S)

    def gone(self) -> bool:
        """Whether the cluster has ended."""
        return os.fstat(self.descriptor).st_nlink == 0

    def deserted(self) -> bool:
        """Whether no process attaches in the last participant's timeout, or else our own."""
        began = time.monotonic()
        save_at = began + FIRST_SAVE_S
        while not self.has_clients() and not self.gone():
            linger, ends = self.read_lifetime()
            grace_s = max(linger, self.grace_s)
            if time.monotonic() >= (ends if ends and grace_s else began + grace_s):
                return True
            if time.monotonic() >= save_at and self.needs_saving(rules.LEAVE):
                save_at = float("inf") if self.save() else time.monotonic() + FIRST_SAVE_S
            time.sleep(POLL_S)
        return False

    def serve_store_file(self) -> None:
        """Answer the requests for a manager's store file."""
        store_server.serve(self.descriptor)

    def serve_user_change(self) -> None:
        """Complete each pending request, until the files have another owner."""
        retry_at = 0.0
        while os.fstat(self.descriptor).st_uid == 0:
            if header.read_request(self.descriptor)[0] and time.monotonic() > retry_at:
                self.act("serve")
                retry_at = time.monotonic() + RETRY_S
            time.sleep(POLL_S)
        self.save()  # as root, this passes the checkpoints to the new user
        user.switch_user(self.descriptor)

    def await_charge(self) -> bool:
        """Wait until this guard is in charge. Return False if it should exit instead."""
        own = unit.GUARD + self.unit
        while not self.gone():
            expires = self.read_seconds("linger") <= header.LINGER_MAX_S
            if (self.interval_s or expires) and self.lock(header.IN_CHARGE, fcntl.F_WRLCK):
                self.may_have_workers = True
                return True
            attached = unit.list_attached(self.descriptor)
            self.may_have_workers = any(unit.is_worker(pid, self.cluster) for pid in attached)
            if not attached:
                self.save()
                self.lock(own, fcntl.F_UNLCK)  # a process attaches before it checks this lock
                if not (unit.list_attached(self.descriptor) and self.lock(own, fcntl.F_WRLCK)):
                    break
            time.sleep(POLL_S * (1 + len(attached) // 8))
        return False

    def read_lifetime(self) -> tuple[float, float]:
        """Return the linger time and the end time, which a client's visit changes."""
        return self.read_seconds("linger"), self.read_seconds("ends")

    def save_and_end(self) -> None:
        """Save and end a deserted cluster, unless it is in use again or cannot be saved."""
        lifetime = self.read_lifetime()
        if not rules.may_remove(rules.EXPIRY, self.save()):
            # A stopped cluster can never be saved. This command spares a running one.
            self.act("remove-expired")
            time.sleep(RETRY_S)
        elif self.lock(KEEPING, fcntl.F_WRLCK):
            if not self.gone() and self.read_lifetime() == lifetime:
                self.act("end", self.inode)
            self.lock(KEEPING, fcntl.F_UNLCK)
            if self.may_be_held:
                self.pause_while_held()

    def pause_while_held(self) -> None:
        """Wait for the next check, which starts an interpreter, or until a process has attached."""
        self.held_pause_s = min(2 * self.held_pause_s, HELD_PAUSE_MAX_S)
        visits, check_at = header.count_visits(self.descriptor), _read_clock() + self.held_pause_s
        while _read_clock() < check_at and not self.gone():
            if self.has_clients() or header.count_visits(self.descriptor) != visits:
                self.held_pause_s = POLL_S
                return
            time.sleep(POLL_S)

    def watch(self) -> None:
        """Watch the cluster until it has ended."""
        self.start_thread("save_periodically")
        while not self.gone():
            unit.file_lock(self.descriptor, unit.F_OFD_SETLKW, fcntl.F_WRLCK)
            self.lock(KEEPING, fcntl.F_UNLCK)
            is_deserted = self.deserted()
            if is_deserted and (self.interval_s or self.may_be_held):
                self.save_and_end()
            elif is_deserted:
                # A brief visit can restart the linger time before the command runs.
                lingers = all(self.read_lifetime())
                self.act(*["remove-expired"] if lingers else ["remove", self.inode])
            if not self.gone():  # or else exit now, which frees a manager's store file
                time.sleep(POLL_S)


def main() -> None:
    """Guard the cluster that the command line names."""
    os.chdir("/")
    guard = Guard(int(sys.argv[1]), float(sys.argv[2]))
    guard.path, *guard.command = sys.argv[3:]
    guard.cluster = guard.path.rpartition("-")[2].replace("+", "-")
    guard.lock(header.GUARDED, fcntl.F_RDLCK)
    signal.signal(signal.SIGTERM, guard.terminate)
    if store_server.has_listener(guard.descriptor):
        guard.start_thread("serve_store_file")
    if os.geteuid() == 0:
        guard.start_thread("serve_user_change")
    if guard.await_charge():
        guard.watch()
