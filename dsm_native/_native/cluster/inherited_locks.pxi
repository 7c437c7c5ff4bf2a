# Releases the object locks that a forked child inherits from threads it does not have. handle.pyx
# includes this file. Only a free-threaded Python has such locks.
#
# A fork stops all threads, which ends their critical sections. But CPython passes a contended lock
# directly to a waiter, and a stopped waiter holds it across the fork. That waiter has not touched
# the object yet. Nothing records which object it is, so the child checks all of them. It does that
# only if a thread was waiting.
cdef extern from "Python.h":
    """
    #ifdef Py_GIL_DISABLED
    #include <pthread.h>
    static _Thread_local int dsm__is_forking; /* through Python, which stops the other threads */
    static int dsm__had_lock_waiter;

    /* Runs inside fork(), before Python deletes the states of the other threads. */
    static void dsm__note_lock_waiters(void) {
      dsm__had_lock_waiter = dsm__is_forking && dsm__first_lock_waiter(0);
    }

    static int dsm__release_lock(PyObject *item, void *unused) {
      if (PyMutex_IsLocked(&item->ob_mutex)) item->ob_mutex = (PyMutex){0};
      return 1;
    }

    /* A thread that forks inside a critical section has a lock that must stay held. */
    #define dsm__must_unlock() (dsm__had_lock_waiter && !PyThreadState_Get()->critical_section)
    #define dsm__unlock_all() PyUnstable_GC_VisitObjects(dsm__release_lock, NULL)
    #define dsm__watch_forks() pthread_atfork(NULL, NULL, dsm__note_lock_waiters)
    #define dsm__set_forking(value) (dsm__is_forking = (value))
    #else
    #define dsm__must_unlock() 0
    #define dsm__unlock_all() ((void)0)
    #define dsm__watch_forks() 0
    #define dsm__set_forking(value) ((void)0)
    #endif
    """
    int watch_forks "dsm__watch_forks"() noexcept
    void set_forking "dsm__set_forking"(bint value) noexcept
    bint must_unlock "dsm__must_unlock"() noexcept
    void unlock_all "dsm__unlock_all"() noexcept


def _start_fork():
    set_forking(True)


def _finish_fork():
    set_forking(False)


def _unlock_in_child():
    set_forking(False)
    if not must_unlock():
        return
    unlock_all()
    if gc.get_freeze_count():  # frozen objects are not visited
        gc.unfreeze()
        unlock_all()
        gc.freeze()


if not HAS_GIL:
    import gc

    if watch_forks():
        raise MemoryError("cannot register a fork handler")
    os.register_at_fork(before=_start_fork, after_in_parent=_finish_fork,
                        after_in_child=_unlock_in_child)
