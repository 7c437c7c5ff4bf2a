"""Conduct the stop of a unit, and remove an opened cluster after all participants were killed.

This standalone program runs by path without the package and imports very little. Each unit
(_base/unit.py) that uses a cluster has one. The cluster does not depend on it. If it is killed, the
next process to open the cluster starts another, and starting any cluster removes expired ones.

If the cluster expires or has a stored schedule (checkpoints/schedule.py), one guard is *in charge*.
It sleeps in the kernel until no process keeps the cluster alive (csrc/node/lifetime.h), waits for a
new participant, and then saves and removes the cluster. With a schedule, neither the nodes nor a
sweep end the cluster meanwhile, so it stays until a checkpoint has succeeded. Any other guard exits
with the last process of its unit.

SIGTERM means that the unit is stopping. The guard then forbids starts in the unit, waits for its
clients, ends the workers that the signal has missed, saves the cluster and exits.

A guard that runs as root may be the last process that does. It therefore also responds when a
worker has dropped root and requests the cluster's files (csrc/mem/user.h), and then drops root too.

The arguments are the control segment's descriptor, the seconds to wait after kills, the segment's
path, a command that runs Python code, and the code to complete such a request, to save the cluster,
to end it with a last checkpoint and to remove it. The linger time and the schedule's interval are
read from the segment, as they can change.
"""

import _thread
import fcntl
import os
import signal
import sys
import time

if __package__:
    from dsm_native._base import unit
    from dsm_native.nodes import user
else:
    sys.path += [os.path.dirname(__file__), os.path.join(os.path.dirname(__file__), "../_base")]
    unit, user = __import__("unit"), __import__("user")

KEEPING, IN_CHARGE, GUARDED = 0, 64, 67  # csrc/node/file_locks.h
LINGER_OFFSET, ENDS_OFFSET = 232, 240  # docs/segment-format.md
SEALED_BITS = 44
POLL_S = 0.25
STOP_POLL_S = 0.05
RETRY_S = 5.0
FIRST_SAVE_S = 30.0  # after the last client
NO_STARTS_S = 3.0  # after SIGTERM; a client that still waits for a call then gets its process
NO_BACKGROUND_STARTS_S = 30.0
STOP_S = 90.0  # systemd's timeout; clients that outlive it were not asked to stop
EXIT_S = 10.0  # for the SIGTERM handlers of workers, whose writes belong in the checkpoint
MISSED_S = 1.0  # a worker that started so shortly before the guard's signal may have got none


def _read_clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _run_despite_stop(command: list[str]) -> str:
    """Run a command with SIGTERM blocked. Return its last line of errors if it fails, or ""."""
    reading, writing = os.pipe()
    with open(reading, errors="replace") as errors:
        try:
            output = [(os.POSIX_SPAWN_DUP2, writing, 2)]
            pid = os.posix_spawn(
                command[0], command, os.environ, file_actions=output, setsigmask=[signal.SIGTERM]
            )
        finally:
            os.close(writing)
        last = errors.read().strip().rpartition("\n")[2]
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return (last or f"exit status {status}") if status else ""


class Guard:
    """The guard of the cluster whose control segment is open as the given descriptor."""

    def __init__(self, descriptor: int, grace_s: float) -> None:
        self.descriptor = descriptor
        self.grace_s = grace_s
        self.has_failed = False
        self.path = self.cluster = ""
        self.save_command: list[str] = []
        self.end_command: list[str] = []
        self.remove_command: list[str] = []
        self.unit = unit.find_unit()
        self.may_have_workers = True

    @property
    def interval_s(self) -> float:
        """The seconds between checkpoints, or 0 without a schedule."""
        return unit.read_interval(self.descriptor)

    def lock(self, number: int, kind: int) -> bool:
        """Set or release a file lock. Return False if another process has it."""
        try:
            unit.file_lock(self.descriptor, unit.F_OFD_SETLK, kind, number)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def save(self) -> bool:
        """Take a checkpoint if the cluster has a schedule. Return False if that fails."""
        error = "" if not self.interval_s or self.gone() else _run_despite_stop(self.save_command)
        if error and not self.has_failed and not self.gone():
            import syslog  # the guard outlives the readers of its starter's output

            syslog.openlog("dsm_native", syslog.LOG_PID)
            syslog.syslog(syslog.LOG_ERR, f"cannot save cluster {self.cluster!r}: {error}")
        self.has_failed = bool(error)
        return not error

    def has_clients(self) -> bool:
        """Whether a process keeps the cluster alive."""
        return unit.is_locked(self.descriptor, KEEPING)

    def seconds_at(self, offset: int) -> float:
        """Read a checksummed word of milliseconds. The value for "forever" is centuries."""
        word = int.from_bytes(os.pread(self.descriptor, 8, offset), "little")
        return (word & (1 << SEALED_BITS) - 1) / 1000

    def terminate(self, *_: object) -> None:
        """Handle SIGTERM, which all processes of a unit get."""
        began = _read_clock()
        self.lock(KEEPING, fcntl.F_UNLCK)
        self.forbid_starts(awaited=True, background=True)
        self.count_stop()
        while self.await_clients(began):
            self.forbid_starts(awaited=True, background=True)
            self.end_workers(began)
            self.count_stop()
            is_saved = self.save()
            if not self.list_clients():
                stays = self.seconds_at(LINGER_OFFSET) or self.has_clients()
                if is_saved and not stays and not self.gone():
                    os.spawnv(os.P_WAIT, self.remove_command[0], self.remove_command)
                sys.exit(not is_saved)
        self.forbid_starts(awaited=False, background=False)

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
        deadline, save_at = began + STOP_S, began + EXIT_S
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
                save_at = _read_clock() + EXIT_S
            time.sleep(STOP_POLL_S)
        return True

    def end_workers(self, began: float) -> None:
        """Pass the signal on to the workers that started too late for it, and wait for all."""
        deadline, signaled = _read_clock() + EXIT_S, set()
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
        save_at = began + min(self.interval_s, FIRST_SAVE_S)
        while not self.has_clients() and not self.gone():
            linger, ends = self.read_lifetime()
            grace_s = max(linger, self.grace_s)
            if time.monotonic() >= (ends if ends and grace_s else began + grace_s):
                return True
            if time.monotonic() >= save_at:
                self.save()
                save_at = time.monotonic() + max(self.interval_s, RETRY_S)
            time.sleep(POLL_S)
        return False

    def serve_user_change(self, command: list[str], starting: _thread.LockType) -> None:
        """Run the command whenever a request is pending, until the files have another owner."""
        starting.release()
        retry_at = 0.0
        while os.fstat(self.descriptor).st_uid == 0:
            if user.read_request(self.descriptor)[0] and time.monotonic() > retry_at:
                os.waitpid(os.posix_spawn(command[0], command, os.environ), 0)
                retry_at = time.monotonic() + RETRY_S
            time.sleep(POLL_S)
        self.save()  # as root, this passes the checkpoints to the new user
        user.switch_user(self.descriptor)

    def await_charge(self) -> bool:
        """Wait until this guard is in charge. Return False if it should exit instead."""
        own = unit.GUARD + self.unit
        while not self.gone():
            expires = self.seconds_at(LINGER_OFFSET) <= unit.LINGER_MAX_S
            if (self.interval_s or expires) and self.lock(IN_CHARGE, fcntl.F_WRLCK):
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
        return self.seconds_at(LINGER_OFFSET), self.seconds_at(ENDS_OFFSET)

    def save_and_end(self) -> None:
        """Save and end a deserted cluster, unless it is in use again or cannot be saved."""
        lifetime = self.read_lifetime()
        if not self.save():
            # A stopped cluster can never be saved. This command spares a running one.
            _run_despite_stop([*self.remove_command, "expired"])
            time.sleep(RETRY_S)
        elif self.lock(KEEPING, fcntl.F_WRLCK):
            if not self.gone() and self.read_lifetime() == lifetime:
                _run_despite_stop([*self.end_command, str(os.fstat(self.descriptor).st_ino)])
            self.lock(KEEPING, fcntl.F_UNLCK)

    def watch(self) -> None:
        """Watch the cluster until it has ended."""
        remove = self.remove_command
        while not self.gone():
            unit.file_lock(self.descriptor, unit.F_OFD_SETLKW, fcntl.F_WRLCK)
            self.lock(KEEPING, fcntl.F_UNLCK)
            is_deserted = self.deserted()
            if is_deserted and self.interval_s:
                self.save_and_end()
            elif is_deserted:
                # A brief visit can restart the linger time before the command runs.
                lingers = all(self.read_lifetime())
                os.spawnv(os.P_WAIT, remove[0], [*remove, "expired"] if lingers else remove)
            time.sleep(POLL_S)


if __name__ == "__main__":
    os.chdir("/")
    guard = Guard(int(sys.argv[1]), float(sys.argv[2]))
    guard.path, *python, serve_code, save_code, end_code, remove_code = sys.argv[3:]
    guard.cluster = guard.path.rpartition("-")[2].replace("+", "-")
    guard.end_command, guard.remove_command = [*python, end_code], [*python, remove_code]
    guard.save_command = [*python, save_code]
    guard.lock(GUARDED, fcntl.F_RDLCK)
    signal.signal(signal.SIGTERM, guard.terminate)
    if os.geteuid() == 0:
        starting = _thread.allocate_lock()  # see `start_native` in _base/threads.py
        starting.acquire()
        # In that thread, the signal would not interrupt the main thread's wait for a lock.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        _thread.start_new_thread(guard.serve_user_change, ([*python, serve_code], starting))
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        starting.acquire(timeout=RETRY_S)
    if guard.await_charge():
        guard.watch()
