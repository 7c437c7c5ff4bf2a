# Owns the SQLite connections of this process, so that none crosses a fork.
#
# SQLite records a process's file locks in its memory. With one inherited connection, a child takes
# the parent's locks for its own, and the parent later removes the log that the child writes to.
#
# 1. SQLite runs only within a step. A step is compiled code and calls none of the program, so no
#    signal handler or greenlet interrupts it. It waits for a file lock for at most BUSY_S.
# 2. Between steps, each connection is in `idle` or belongs to a scan in `scans`. Both hold strong
#    references, so the garbage collector cannot hide a connection.
# 3. A fork waits for the running steps. It then detaches the scans and closes all connections.
# 4. Other fork handlers may still wait for a thread that needs a step. Such a step holds the import
#    lock, which CPython acquires after the last handler, and closes its connection.
#
# A fork by C code bypasses these rules. `_reset_in_child` handles it, and also the fork of a
# finalizer, which Python 3.11 may run at an allocation within a step. The program's own connections
# may still cross a fork, which log_guard.pxi makes harmless.
cimport cython
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EACCES, EAGAIN, EINVAL, errno
from libc.stdio cimport SEEK_SET
from libc.stdlib cimport atoi
from libc.string cimport memcmp, memset
from posix.fcntl cimport F_RDLCK, F_SETLK, F_UNLCK, F_WRLCK, fcntl, flock
from posix.unistd cimport getpid, pread, usleep

import marshal
import os
import sqlite3
from _imp import acquire_lock as acquire_import_lock
from _imp import release_lock as release_import_lock
from _queue import SimpleQueue
from _thread import RLock
from collections import deque
from posix import urandom
from sys import is_finalizing

from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.forks import call_in_child
from dsm_native.exceptions import ForkedError, UsageError

cdef extern from "Python.h":
    enum: F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW
    bytes PyUnicode_EncodeFSDefault(object text)
    unsigned long PyThread_get_thread_ident() noexcept nogil

cdef enum:
    PAUSE_US = 500
    PAUSES_FOR_FORK = 20  # after these, a step assumes that the fork is waiting for its thread
    VALUE_BYTES = 32  # of a Python object, besides its data

BUSY_S = 0.05
BATCH_BYTES = 4 << 20
IDLE_MAX = 32
BURST_MAX = 8  # connections to one file that stay open after their concurrent calls have ended

ctypedef object (*Step)(object subject, object first, object second)

# Threads share these without a lock. As untyped objects, they change only by atomic method calls.
cdef object callers = []  # the thread of each running step
cdef object forkers = []  # the thread of each pending fork
cdef object idle = []  # the most recently used link is the last
cdef object in_use = set()  # the links on which a step is working
cdef object scans = set()  # those that have a link
cdef bint is_unsafe = False  # whether this process was forked within a step

include "log_guard.pxi"


cdef object run_step(Step step, object subject, object first, object second):
    """A step first lists itself and then checks for a fork, and a fork does the reverse."""
    cdef object caller = PyThread_get_thread_ident()
    if is_unsafe:
        raise ForkedError(
            "cannot use stores.SQLite: C code or a finalizer forked this process during a call of "
            'a store. Nothing was changed; start the process with "spawn" or "forkserver"'
        )
    callers.append(caller)
    try:
        if not forkers or callers.count(caller) > 1:  # a fork waits for the outer step
            return step(subject, first, second)
    finally:
        callers.remove(caller)
    for _ in range(PAUSES_FOR_FORK):
        if not forkers or caller in forkers:
            break
        with nogil:
            usleep(PAUSE_US)
    acquire_import_lock()
    try:
        return step(subject, first, second)
    finally:
        try:
            if forkers:  # a later fork closes them, after it has acquired the import lock
                close_connections()
        finally:
            release_import_lock()


@cython.final
cdef class _Link:
    """A connection with its only cursor. A cursor with unread rows would keep it from closing."""

    cdef Pool pool
    cdef object connection, cursor
    cdef _Guard guard  # None if the file is gone
    cdef bint has_read_lock  # whether the guard has started a read for it
    cdef bint is_read_only  # whether this process lacks write access to the file or its directory
    cdef bint has_log  # whether the file uses a write-ahead log, which the guard has locked
    # A reader that cannot create the log or its index reads the file alone. The guard would retain
    # the log of any writer, so the rows are right if there is still no log after the read.
    cdef bint skips_log


cdef int connect(_Link link, str name) except -1:
    connection = sqlite3.connect(
        name, timeout=BUSY_S, isolation_level=None, check_same_thread=False, uri=link.skips_log
    )
    if link.connection is not None:
        link.connection.close()
    link.connection, link.cursor = connection, connection.cursor()
    return 0


cdef int guard_log(_Link link, bint writes) except -1:
    """Lock the log if the file has one. Another connection can switch to a log at any time."""
    cdef str path = link.pool.path
    if not (link.pool.is_local or link.is_read_only):  # its setup removes the log
        return 0
    if link.has_log or link.guard is None or not link.guard.lock_log():
        return 0
    is_stale = link.pool.is_local and link.guard.has_removed_index()
    if link.is_read_only:
        link.skips_log = is_log_missing(path)
    else:
        link.skips_log = is_stale and not writes and not exists(path + "-wal")
    if link.skips_log:
        quoted = path.replace("%", "%25").replace("?", "%3f").replace("#", "%23")
        connect(link, f"file:{quoted}?mode=ro&immutable=1")
    elif link.pool.is_local:
        try:
            link.cursor.execute("PRAGMA schema_version").fetchall()  # a read opens the index
        finally:
            if is_stale:  # unless that index belongs to another copy of the library
                link.guard.check_index()
        link.guard.lock_index()
    link.has_log = True
    return 0


cdef int start_read(_Link link) except -1:
    """With a rollback journal, take the readers' lock unless SQLite is known to do so."""
    cdef _Guard guard = link.guard
    if not (link.has_log or guard is None or guard.is_trusted or guard.is_logged()):
        guard.start_read()
        link.has_read_lock = True
    return 0


cdef int end_read(_Link link) except -1:
    if link.has_read_lock:
        link.has_read_lock = False
        link.guard.end_read()
    return 0


cdef int refuse_blocked_write(_Link link) except -1:
    """Raise if a connection of this process has a lock, or has inherited one.

    The write would fail too, and leave a lock that only the end of that connection releases.
    """
    if link.has_read_lock:
        link.cursor.execute("PRAGMA schema_version").fetchall()
        end_read(link)
        if not link.guard.is_trusted:
            raise create_busy_error()
    return 0


cdef int close_link(_Link link) except -1:
    cdef _Guard guard = link.guard
    link.cursor.close()
    end_read(link)
    if guard is not None:
        link.guard = None
        leave_guard(guard)
    link.connection.close()
    if guard is not None and not guard.users:
        close_unused_guards()
    return 0


cdef bint claim_idle(_Link link) except -1:
    try:
        idle.remove(link)
    except ValueError:  # another thread was faster
        return False
    return True


cdef object close_idle(object pool, object _first, object _second):
    """Close the idle connections of one pool, or of all if it is None."""
    cdef _Link link
    for link in idle.copy():
        if (pool is None or link.pool is pool) and claim_idle(link):
            close_link(link)


cdef int close_connections() except -1:
    for scan in scans.copy():
        while read_ahead(scan, None, None):
            pass
    close_idle(None, None, None)
    return 0


@cython.final
cdef class Pool:
    """The connections to one database file. Any thread may call any method.

    Args:
        path: The file's real path.
        is_local: Whether the file system allows a write-ahead log.
        setup: The statements that each new connection runs first.
    """

    cdef readonly str path
    cdef bint is_local
    cdef tuple setup
    cdef object taken  # the links that steps and scans have
    cdef bint has_burst

    def __init__(self, str path not None, bint is_local, tuple setup not None):
        self.path, self.is_local, self.setup, self.taken = path, is_local, setup, set()

    def query(self, statement, values):
        """Return the rows that a statement finds."""
        return run_step(query, self, statement, values)

    def change(self, statement, values):
        """Commit a statement, and return the number of rows that it has changed."""
        return run_step(change, self, statement, values)

    def change_many(self, statement, rows):
        """Run a statement for each row of a Spool or a Scan, in one transaction.

        A scan is consumed, unless the transaction cannot start.
        """
        run_step(change_many, self, statement, rows)

    def detach_scans(self):
        """End this process's read transactions on the file."""
        cdef Scan scan
        if scans:
            for scan in scans.copy():
                if scan.pool is self:
                    scan.detach()

    def close(self):
        """Close the idle connections. A later call opens a new one."""
        if not is_unsafe:
            run_step(close_idle, self, None, None)

    cdef _Link take(self, bint writes):
        cdef _Link link = self.find_idle(writes)
        cdef bint is_new = link is None
        if is_new:
            link = _Link()
            link.pool = self
            # A signal handler may run in here, and even fork. The connection has not read or locked
            # the file yet, so that is harmless.
            connect(link, self.path)
        self.mark_taken(link)
        try:
            if is_new:
                folder = self.path.rpartition("/")[0] + "/"
                link.is_read_only = not (is_writable(self.path) and is_writable(folder))
                link.guard = join_guard(self.path)
            guard_log(link, writes)
            start_read(link)
            if is_new and not link.skips_log:
                for statement in self.setup:
                    link.cursor.execute(statement).fetchall()
            if writes:
                refuse_blocked_write(link)
        except BaseException:
            close_link(link)
            self.mark_free(link)
            raise
        return link

    cdef _Link find_idle(self, bint writes):
        cdef _Link link
        for link in idle[::-1]:
            if writes and link.skips_log and not link.is_read_only:
                continue  # a new link reports the cause
            if link.pool is self and claim_idle(link):
                return link
        return None

    cdef int mark_taken(self, _Link link) except -1:
        in_use.add(link)
        self.taken.add(link)
        if len(self.taken) > BURST_MAX:
            self.has_burst = True
        return 0

    cdef int mark_free(self, _Link link) except -1:
        self.taken.discard(link)
        in_use.discard(link)
        return 0

    cdef bint release(self, _Link link, bint is_complete) except -1:
        """Make a link idle. Unless `is_complete`, end its statement and roll back.

        Returns False if a writer may have changed the file under the link's read.
        """
        cdef bint is_valid
        try:
            is_valid = not (link.skips_log and exists(self.path + "-wal"))
            if link.skips_log and not (is_valid and is_complete):
                close_link(link)
                return is_valid
            if not is_complete:
                link.cursor.close()
                link.cursor = link.connection.cursor()
                link.connection.rollback()
            end_read(link)
            idle.append(link)
        except BaseException:
            close_link(link)
            raise
        finally:
            self.mark_free(link)
        # SQLite retains a descriptor of each closed connection until the file's last one closes.
        if self.has_burst and not self.taken:
            self.has_burst = False
            close_idle(self, None, None)
        if len(idle) > IDLE_MAX:
            for link in idle[:-IDLE_MAX]:
                if claim_idle(link):
                    close_link(link)
        return True


cdef object query(object pool, object statement, object values):
    cdef _Link link = (<Pool>pool).take(False)
    rows = None
    try:
        rows = link.cursor.execute(statement, values).fetchall()
        return rows
    finally:
        if not link.pool.release(link, rows is not None):
            raise create_busy_error()


cdef object change(object pool, object statement, object values):
    cdef _Link link = (<Pool>pool).take(True)
    count = None
    try:
        count = link.cursor.execute(statement, values).rowcount
        return count
    finally:
        link.pool.release(link, count is not None)


cdef object change_many(object pool, object statement, object rows):
    cdef Spool spool = (<Scan>rows).spool if type(rows) is Scan else <Spool?>rows
    cdef _Link link = (<Pool>pool).take(True)
    try:
        link.cursor.execute("BEGIN EXCLUSIVE")  # in any journal mode, no later statement must wait
        if rows is spool:
            for entry in spool.entries:
                link.cursor.executemany(statement, spool.load(entry))
        else:
            while (entry := pop_entry(rows, None, None)) is not None:
                link.cursor.executemany(statement, spool.load(entry))
        link.cursor.execute("COMMIT")
    finally:
        link.pool.release(link, False)


@cython.final
cdef class Spool:
    """A queue of batches of rows. Two are in memory, and further ones in an unnamed file.

    A batch is one flat list, so that it gives the garbage collector no reason to run. It stays in
    memory if the disk cannot hold it.

    Args:
        folder: The directory for the file, or None for no file.
        width: The number of values in a row.
    """

    cdef object folder, entries  # each entry is a batch, or its file, size and offset
    cdef object file, pid, size
    cdef Py_ssize_t width

    def __init__(self, folder, Py_ssize_t width):
        self.folder, self.width, self.entries = folder, width, deque()

    def extend(self, rows):
        """Append all rows of an iterable. Each is a tuple of values that SQLite can store."""
        rows = iter(rows)
        while self.append_batch(rows):
            pass

    cdef bint append_batch(self, object rows) except -1:
        """Append the next batch of an iterator. Return False if that has ended."""
        cdef list batch = []
        cdef Py_ssize_t free = BATCH_BYTES
        try:
            for row in rows:
                for value in <tuple?>row:
                    batch.append(value)
                    free -= VALUE_BYTES + (len(value) if isinstance(value, (bytes, str)) else 0)
                if free <= 0:
                    return True
            return False
        finally:
            if batch:
                is_stored = self.folder is not None and len(self.entries) > 1
                self.entries.append(self.store(batch) if is_stored else batch)

    cdef object store(self, list batch):
        data = marshal.dumps(batch, 2)  # later versions search for repeated objects
        try:
            if self.pid != os.getpid():  # a forked child must not append to its parent's file
                self.file, self.pid, self.size = create_unnamed_file(self.folder), os.getpid(), 0
            if os.pwrite(self.file.number, data, self.size) < len(data):
                return batch
        except OSError:
            return batch
        self.size += len(data)
        return self.file, len(data), self.size - len(data)

    cdef object load(self, object entry):
        """Return an iterator over the rows of an entry."""
        if type(entry) is tuple:
            file, size, offset = entry
            entry = marshal.loads(os.pread(file.number, size, offset))
        return zip(*[iter(entry)] * self.width)


cdef object create_unnamed_file(str folder):
    """Do the work of `tempfile.TemporaryFile`, which would run Python code within a step."""
    try:
        return OwnedDescriptor(os.open(folder, os.O_RDWR | os.O_TMPFILE, 0o600))
    except OSError:  # as on NFS
        path = f"{folder}/dsm-rows-{urandom(8).hex()}"
    file = OwnedDescriptor(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    os.unlink(path)
    return file


@cython.final
cdef class Scan:
    """The rows of a query as of one instant, in level memory.

    A scan reads one batch at a time. Until the last one, it is attached: it has a connection with a
    read transaction. The caller must call `close`, or read all batches.
    """

    cdef Pool pool
    cdef _Link link
    cdef Spool spool
    cdef object lock, error
    cdef bint is_reading, is_outdated
    cdef readonly object detached  # a queue that gets an item when the transaction ends

    def __init__(self, Pool pool not None, Spool spool not None):
        self.pool, self.spool, self.lock, self.detached = pool, spool, RLock(), SimpleQueue()

    def start(self, statement):
        """Run the query, and return whether the scan is still attached.

        Only a scan that uses a write-ahead log stays attached, because it blocks no writer.
        After an error, it can start again.
        """
        if run_step(start_scan, self, statement, None):
            return True
        self.detach()
        if self.is_outdated:
            self.spool.entries.clear()
            self.is_outdated, self.error, self.detached = False, None, SimpleQueue()
            raise create_busy_error()
        return False

    def read_batch(self):
        """Return an iterator over the next rows, or None at the end."""
        entry = run_step(pop_entry, self, None, None)
        return None if entry is None else self.spool.load(entry)

    def detach(self):
        """Move the remaining rows to the spool, and end the transaction."""
        while run_step(read_ahead, self, None, None):
            PyErr_CheckSignals()

    def close(self):
        """End the transaction without reading the remaining rows."""
        if is_finalizing() and not self.lock.acquire(False):
            return  # a daemon thread has stopped within a step
        if self.link is not None and not is_unsafe:
            run_step(end_scan, self, None, None)


cdef object start_scan(object subject, object statement, object _second):
    cdef Scan scan = <Scan>subject
    cdef _Link link = scan.pool.take(False)
    try:
        link.cursor.execute(statement)
    except BaseException:
        scan.pool.release(link, False)
        raise
    with scan.lock:
        scan.link = link
        scans.add(scan)
        return read_ahead(scan, None, None) and link.has_log and not link.skips_log


cdef object read_ahead(object subject, object _first, object _second):
    """Move one batch to the spool. Return whether a further call can read more."""
    cdef Scan scan = <Scan>subject
    cdef bint has_more = False
    with scan.lock:
        if scan.link is None or scan.is_reading:  # the second applies only to a finalizer
            return False
        scan.is_reading = True
        in_use.add(scan.link)
        try:
            has_more = scan.spool.append_batch(scan.link.cursor)
        except BaseException as error:  # the caller may be a fork or a write, not the loop
            scan.error = error
        scan.is_reading = False
        if has_more:
            in_use.discard(scan.link)
        else:
            end_scan(scan, None, None)
    return has_more


cdef object pop_entry(object subject, object _first, object _second):
    cdef Scan scan = <Scan>subject
    with scan.lock:
        if not scan.spool.entries:
            read_ahead(scan, None, None)
        if scan.spool.entries:
            return scan.spool.entries.popleft()
    if scan.error is not None:
        raise scan.error


cdef object end_scan(object subject, object _first, object _second):
    cdef Scan scan = <Scan>subject
    cdef _Link link
    with scan.lock:
        if scan.link is not None and not scan.is_reading:
            link, scan.link = scan.link, None
            in_use.add(link)
            scans.discard(scan)
            scan.detached.put(None)
            scan.is_outdated = not scan.pool.release(link, False)


def was_forked_in_step():
    """Return whether this process refuses every step."""
    return is_unsafe


def _prepare_fork():
    forkers.append(PyThread_get_thread_ident())
    if is_unsafe:
        return
    while set(callers.copy()).difference(forkers.copy()):
        with nogil:
            usleep(PAUSE_US)
    acquire_import_lock()  # another thread's fork must wait until all are closed
    try:
        close_connections()
    finally:
        release_import_lock()


def _finish_fork():
    forker = PyThread_get_thread_ident()
    if forker in forkers:  # this module may have been imported during the fork
        forkers.remove(forker)


def _reset_in_child():
    """Close the connections that an unannounced fork has passed on, or refuse all further steps."""
    global is_unsafe
    cdef Scan scan
    cdef _Link link
    forkers.clear()
    drop_inherited_guards()
    if is_unsafe or in_use or set(callers) - {PyThread_get_thread_ident()}:
        is_unsafe = True
        return
    is_unsafe = True  # until the last connection is closed
    pools = {link.pool for link in idle} | {scan.pool for scan in scans}
    locks = [lock_as_reader(pool.path) for pool in pools]
    for scan in scans.copy():
        scan.error = ForkedError(
            f"cannot continue a loop over {scan.pool.path}: C code has forked this process "
            "during the loop; start a new loop"
        )
        end_scan(scan, None, None)
    close_idle(None, None, None)
    locks.clear()
    is_unsafe = False


cdef object lock_as_reader(str path):
    """Keep a closing connection from counting as the last one, which would remove the log.

    A lock of an open file description also excludes this process's own connections.
    """
    try:
        file = OwnedDescriptor(os.open(path, os.O_RDONLY))
    except FileNotFoundError:  # SQLite leaves the log of a moved file alone
        return None
    if set_lock(file, F_OFD_SETLKW, F_RDLCK, SHARED_LOCK_BYTE):
        raise ForkedError(f"cannot lock {path} to close the connections of the parent process")
    return file


os.register_at_fork(before=_prepare_fork, after_in_parent=_finish_fork)
call_in_child(_reset_in_child)
