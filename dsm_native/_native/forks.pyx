# Runs the package's fork handlers also after a fork by C code, which bypasses Python's handlers.
#
# Such a child runs the handlers of `call_in_child` as soon as its main thread returns to Python. A
# child that only calls `exec` never runs them.
#
# That is not enough for uWSGI. Its master forks without the GIL. If another thread has the GIL or
# waits for it just then, the worker never gets it. `adopt_server_forks` therefore makes the calls
# that CPython requires around a fork, as the server's option `py-call-uwsgi-fork-hooks` does.
import os

from dsm_native._native import upstream

cdef extern from "Python.h":
    """
    #include <pthread.h>
    #include <unistd.h>
    static _Thread_local int dsm__is_announced; /* Python's handlers run for the current fork */
    static _Thread_local int dsm__is_adopted;
    static _Thread_local pid_t dsm__server; /* set in the thread whose forks are adopted */
    static PyGILState_STATE dsm__gil_before;
    static int (*dsm__catch_up)(void *);

    /* From Python 3.13, the waiters of locks are linked through their stacks, which the child's new
     * threads reuse. This function forgets them. It only writes to memory. */
    PyAPI_FUNC(void) _PyParkingLot_AfterFork(void) __attribute__((weak));

    static void dsm__notice_fork(void) {
      if (dsm__is_announced || !Py_IsInitialized()) return;
      if (_PyParkingLot_AfterFork) _PyParkingLot_AfterFork();
      Py_AddPendingCall(dsm__catch_up, NULL);
    }

    /* A fork below Python code is not the server's. A child would lose further interpreters. */
    static void dsm__begin_server_fork(void) {
      if (dsm__is_announced || dsm__server != getpid() || !Py_IsInitialized()) return;
      dsm__gil_before = PyGILState_Ensure();
      dsm__is_adopted = !PyEval_GetFrame() && !PyInterpreterState_Next(PyInterpreterState_Head());
      if (dsm__is_adopted) PyOS_BeforeFork();
      else PyGILState_Release(dsm__gil_before);
    }

    static void dsm__finish_server_fork(void (*finish)(void)) {
      if (!dsm__is_adopted) return;
      dsm__is_adopted = 0;
      finish();
      PyGILState_Release(dsm__gil_before);
    }

    static void dsm__finish_in_server(void) { dsm__finish_server_fork(PyOS_AfterFork_Parent); }
    static void dsm__finish_in_worker(void) { dsm__finish_server_fork(PyOS_AfterFork_Child); }

    static int dsm__notice_forks(int (*catch_up)(void *)) {
      dsm__catch_up = catch_up;
      return pthread_atfork(NULL, NULL, dsm__notice_fork);
    }

    static int dsm__adopt_forks(void) {
      pid_t before = dsm__server;
      dsm__server = getpid();
      if (before) return 0;
      return pthread_atfork(dsm__begin_server_fork, dsm__finish_in_server, dsm__finish_in_worker);
    }

    #define dsm__announce_fork(value) (dsm__is_announced = (value))
    """
    int notice_forks "dsm__notice_forks"(int (*catch_up)(void *) noexcept) noexcept
    int adopt_forks "dsm__adopt_forks"() noexcept
    void announce_fork "dsm__announce_fork"(bint value) noexcept

cdef list handlers = []
cdef long handled_pid = os.getpid()


def call_in_child(handler):
    """Call `handler()` once in each forked child that continues to run Python code."""
    os.register_at_fork(after_in_child=handler)
    handlers.append(handler)


def adopt_server_forks():
    """Treat each fork of the calling thread like `os.fork`, if no Python code has caused it."""
    if adopt_forks():
        raise MemoryError("cannot register a fork handler")


cdef class ImportLock:
    """A recursive lock around imports. Its `with` block also acts as `upstream.repairing_locks`.

    It is compiled because Ctrl-C can skip an `__exit__` that is written in Python.
    """

    cdef object create, lock
    cdef list notes  # one for each block of the holder

    def __init__(self, create):
        self.create, self.lock, self.notes = create, create(), []

    def acquire(self, blocking=True):
        return self.lock.acquire(blocking)

    def release(self):
        try:
            self.lock.release()
        except RuntimeError:  # a fork has missed the handler that acquires it
            pass

    def reset(self):
        self.lock = self.create()

    def __enter__(self):
        note = upstream.note_held_locks()
        self.lock.acquire()
        self.notes.append(note)

    def __exit__(self, kind, error, traceback):
        try:
            upstream.release_leaked_locks(self.notes.pop(), kind is not None)
        finally:
            self.release()


cdef void run_handler(handler) noexcept:  # an exception is reported as unraisable
    handler()


cdef int catch_up(void *unused) noexcept:
    if handled_pid != os.getpid():
        _finish_fork()
        for handler in handlers[:]:
            run_handler(handler)
    return 0


def _announce_fork():
    announce_fork(True)


def _finish_fork():
    global handled_pid
    handled_pid = os.getpid()
    announce_fork(False)


if notice_forks(catch_up):
    raise MemoryError("cannot register a fork handler")
os.register_at_fork(before=_announce_fork, after_in_parent=_finish_fork,
                    after_in_child=_finish_fork)
