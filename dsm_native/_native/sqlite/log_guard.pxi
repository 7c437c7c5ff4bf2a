# Part of connections.pyx: repeats the file locks that SQLite may lack.
#
# The last connection to a file removes the log and its index, and the first one resets the index.
# SQLite recognizes other connections by their POSIX locks, which a process can lack unknowingly:
#
# - It has inherited a connection of the program, so SQLite takes the parent's locks for its own.
# - It has closed another descriptor of the file, as `shutil.copy` does.
# - It has a second copy of the library, such as apsw's, which cannot see this process's locks.
#
# A guard therefore repeats both locks on descriptors of its own, as locks of open file
# descriptions. Closing those descriptors would release the POSIX locks of the program's
# connections, so they stay open while the process has any other descriptor of the database.
#
# With a rollback journal, an inherited read makes SQLite skip the readers' lock. A guard repeats it
# for each read, until it has seen SQLite release its last lock, which shows that none is inherited.
# That release covers the whole file, so it also removes a *marker*: a POSIX lock on an unused byte.
# The guard's lock must not stay in use, as it blocks the recovery of a killed writer's journal.

cdef extern from "<dirent.h>" nogil:
    ctypedef struct DIR
    struct dirent:
        char d_name[256]
    DIR *opendir(const char *path)
    dirent *readdir(DIR *folder)
    int dirfd(DIR *folder)
    int closedir(DIR *folder)

cdef extern from "<unistd.h>" nogil:
    enum: PATH_MAX
    Py_ssize_t readlinkat(int folder, const char *name, char *target, size_t size)

cdef extern from "<sys/socket.h>" nogil:
    enum: SOL_SOCKET, SO_TYPE
    ctypedef unsigned int socklen_t
    int getsockopt(int descriptor, int level, int name, void *value, socklen_t *size)

cdef enum:  # from SQLite's file format
    READ_VERSION_BYTE = 19
    VERSION_WITH_LOG = 2
    PENDING_BYTE = 0x40000000  # a writer locks it while it waits for the readers
    SHARED_LOCK_BYTE = 0x40000002  # the first byte of the readers' lock
    READ_LOCK_BYTE = 0x40000003  # another one, so that `lock_log` and `start_read` are independent
    MARKERS_START = 0x40000200  # behind SQLite's locks. Each process adds its pid.
    INDEX_LOCK_BYTE = 128  # each user of the index has a read lock on it

cdef object guards = {}  # by the device and the inode of the database
cdef object guards_lock = RLock()  # for `guards`, and for the fields of each


@cython.final
cdef class _Guard:
    """The locks of this process on one database. Only steps call its methods."""

    cdef str path
    cdef object file, index  # each is an OwnedDescriptor or None
    cdef Py_ssize_t users  # the links that have this guard
    cdef Py_ssize_t readers  # the links between `start_read` and `end_read`
    cdef bint is_trusted  # whether SQLite is known to take the readers' lock itself

    cdef int start_read(self) except -1:
        await_read_lock(self.file, PENDING_BYTE)
        set_lock(self.file, F_OFD_SETLK, F_UNLCK, PENDING_BYTE)
        with guards_lock:
            await_read_lock(self.file, READ_LOCK_BYTE)
            set_lock(self.file, F_SETLK, F_RDLCK, MARKERS_START + getpid())
            self.readers += 1
        return 0

    cdef int end_read(self) except -1:
        with guards_lock:
            self.readers -= 1
            if self.file is not None:
                self.is_trusted |= not is_locked(self.file, MARKERS_START + getpid())
                if not self.readers:
                    set_lock(self.file, F_OFD_SETLK, F_UNLCK, READ_LOCK_BYTE)
        return 0

    cdef bint is_logged(self) except -1:
        cdef char version = 0
        pread(self.file.number, &version, 1, READ_VERSION_BYTE)
        return version == VERSION_WITH_LOG

    cdef bint lock_log(self) except -1:
        """Return whether the database uses a log. If so, no connection can remove the log now."""
        if not self.is_logged():
            return False
        await_read_lock(self.file, SHARED_LOCK_BYTE)
        if self.is_logged():
            return True
        self.unlock()  # the journal has just changed, and the lock would block all writers
        return False

    cdef int lock_index(self) except -1:
        """Call this once a connection has validated the index, because others then trust it."""
        path = self.path + "-shm"
        if is_writable(path):  # a read-only connection cannot reset an outdated index
            with guards_lock:
                if self.index is None or not os.fstat(self.index.number).st_nlink:
                    self.index = OwnedDescriptor(os.open(path, os.O_RDONLY))
                await_read_lock(self.index, INDEX_LOCK_BYTE)
        return 0

    cdef bint has_removed_index(self) except -1:
        """Return whether SQLite uses an index that was removed before the guard locked the log."""
        others = self.list_others()
        return "-shm (deleted)" in others and "-shm" not in others and " (deleted)" not in others

    cdef int check_index(self) except -1:
        if self.has_removed_index():
            raise ForkedError(
                f"cannot use {self.path}: this process has another connection to it, probably "
                "inherited through a fork, whose write-ahead log has been removed. Nothing was "
                "changed; close the program's own connections to this file before the fork, or "
                'start the process with "spawn" or "forkserver"'
            )
        return 0

    cdef int unlock(self) except -1:
        set_lock(self.file, F_OFD_SETLK, F_UNLCK, SHARED_LOCK_BYTE)
        if self.index is not None:
            set_lock(self.index, F_OFD_SETLK, F_UNLCK, INDEX_LOCK_BYTE)
        return 0

    cdef list list_others(self):
        """For each other descriptor whose path starts with the database's, list the rest of it.

        This holds the GIL, so that no thread can open a connection and use it meanwhile.
        """
        cdef char target[PATH_MAX]
        cdef bytes prefix = PyUnicode_EncodeFSDefault(self.path)
        cdef Py_ssize_t length, start = len(prefix)
        cdef list own = [one.number for one in (self.file, self.index) if one is not None]
        cdef list found = []
        cdef dirent *entry
        cdef DIR *folder = opendir("/proc/self/fd")
        if folder == NULL:
            return found
        try:
            while (entry := readdir(folder)) != NULL:
                if is_socket(atoi(entry.d_name)):  # a server has thousands, and links are slow
                    continue
                length = readlinkat(dirfd(folder), entry.d_name, target, PATH_MAX)
                if length >= start and not memcmp(target, <char *>prefix, start):
                    if atoi(entry.d_name) not in own:
                        found.append(target[start:length].decode("latin-1"))
        finally:
            closedir(folder)
        return found


cdef bint is_socket(int descriptor) noexcept:
    cdef int kind
    cdef socklen_t size = sizeof(kind)
    return getsockopt(descriptor, SOL_SOCKET, SO_TYPE, &kind, &size) == 0


cdef _Guard join_guard(str path):
    """Return the guard of a database for one more link, or None if the file is gone."""
    cdef _Guard guard
    with guards_lock:
        try:
            status = os.stat(path)
            guard = guards.get(key := (status.st_dev, status.st_ino))
            if guard is None or not guard.file.is_open():
                guard = _Guard()
                guard.file = OwnedDescriptor(os.open(path, os.O_RDONLY))
                # A sandbox may have only POSIX locks, and a read lock would replace a write lock.
                guard.is_trusted = set_lock(guard.file, F_OFD_GETLK, F_RDLCK, READ_LOCK_BYTE) != 0
                guards[key] = guard
        except FileNotFoundError:
            return None
        guard.path = path
        guard.users += 1
    return guard


cdef int leave_guard(_Guard guard) except -1:
    """Call this before a link closes, so that the file's last connection can remove the log."""
    with guards_lock:
        guard.users -= 1
        if guard.users or guard.file is None:
            return 0
        # A second descriptor of the index belongs to another copy of the library.
        if guard.index is None or guard.list_others().count("-shm") < 2:
            guard.unlock()
    return 0


cdef int close_unused_guards() except -1:
    cdef _Guard guard
    with guards_lock:
        for key, guard in list(guards.items()):
            if not guard.users and "" not in guard.list_others():
                guards.pop(key, None)
                guard.file = guard.index = None
    return 0


cdef int drop_inherited_guards() except -1:
    """Their locks are shared with the parent, so a child must close them without unlocking."""
    cdef _Guard guard
    for guard in guards.values():
        guard.file = guard.index = None
    guards.clear()
    return 0


cdef int request_lock(object file, int command, short kind, long byte, flock *lock) except -1:
    cdef int number = file.number, error
    memset(lock, 0, sizeof(flock))
    lock.l_type, lock.l_whence, lock.l_start, lock.l_len = kind, SEEK_SET, byte, 1
    with nogil:
        error = errno if fcntl(number, command, lock) < 0 else 0
    return error


cdef int set_lock(object file, int command, short kind, long byte) except -1:
    """Return 0, or the error number."""
    cdef flock lock
    return request_lock(file, command, kind, byte, &lock)


cdef bint is_locked(object file, long byte) except -1:
    """This also sees the POSIX locks of this process."""
    cdef flock lock
    return not request_lock(file, F_OFD_GETLK, F_WRLCK, byte, &lock) and lock.l_type != F_UNLCK


cdef int await_read_lock(object file, long byte) except -1:
    cdef int error
    for _ in range(count_busy_pauses()):
        error = set_lock(file, F_OFD_SETLK, F_RDLCK, byte)
        if error == EINVAL:  # a sandbox may have only POSIX locks, which SQLite then releases
            error = set_lock(file, F_SETLK, F_RDLCK, byte)
        if error != EAGAIN and error != EACCES:  # SQLite reports a file system without locks
            return 0
        with nogil:
            usleep(PAUSE_US)
    raise create_busy_error()


cdef bint is_log_missing(str path) except -1:
    """For a process that cannot create a log or an index, return whether it needs neither."""
    if not exists(path + "-wal"):
        return True
    for _ in range(count_busy_pauses()):  # a writer creates the index right after the log
        if exists(path + "-shm") or is_writable(path.rpartition("/")[0] + "/"):
            return False
        with nogil:
            usleep(PAUSE_US)
    raise UsageError(
        f"cannot read {path}: its write-ahead log has no index, and the directory is read-only; "
        "open the store once with write access, or copy the database and its -wal file elsewhere"
    )


cdef int count_busy_pauses() except -1:
    return 1 + int(BUSY_S * 1e6) // PAUSE_US


cdef bint exists(str path) except -1:
    return os.access(path, os.F_OK, effective_ids=True)


cdef bint is_writable(str path) except -1:
    return os.access(path, os.W_OK, effective_ids=True)


cdef object create_busy_error():
    error = sqlite3.OperationalError("database is locked")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_BUSY, "SQLITE_BUSY"
    return error
