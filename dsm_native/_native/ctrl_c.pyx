# Records whether Ctrl-C is the last thing that has happened to this process's work.
#
# Click and many programs turn `KeyboardInterrupt` into `sys.exit`, of which an exit handler sees
# nothing. A C handler therefore precedes the one that Python has for SIGINT. It only sets a word,
# and `signal.getsignal` does not show it. `signal.signal` removes it, so submissions and waits
# install it again. It wraps only one handler of each kind ever, because any later one may call
# ours. The second kind takes a `siginfo_t`, as does the handler that polars installs at its import.
from libc.stdint cimport uint64_t

from dsm_native._native.core cimport dsm_os_recent_ns


cdef extern from "Python.h":
    """
    #include <pthread.h>
    #include <signal.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    static volatile sig_atomic_t dsm__interrupted_pid; /* a forked child has another one */
    static void (*dsm__after_ctrl_c)(int);
    static void (*dsm__after_ctrl_c_info)(int, siginfo_t *, void *);

    static void dsm__note_ctrl_c(int number) {
      dsm__interrupted_pid = getpid();
      dsm__after_ctrl_c(number);
    }

    static void dsm__note_ctrl_c_info(int number, siginfo_t *info, void *context) {
      dsm__interrupted_pid = getpid();
      dsm__after_ctrl_c_info(number, info, context);
    }

    /* A pool's worker wraps Python's handler itself, and would not recognize it behind ours. */
    static void dsm__unwatch_ctrl_c(void) {
      struct sigaction action;
      if (sigaction(SIGINT, NULL, &action) != 0) return;
      if (action.sa_handler == dsm__note_ctrl_c) action.sa_handler = dsm__after_ctrl_c;
      else if (action.sa_sigaction != dsm__note_ctrl_c_info) return;
      else action.sa_sigaction = dsm__after_ctrl_c_info;
      sigaction(SIGINT, &action, NULL);
    }

    static void dsm__watch_ctrl_c(void) {
      struct sigaction action;
      int is_first = !dsm__after_ctrl_c && !dsm__after_ctrl_c_info;
      if (sigaction(SIGINT, NULL, &action) != 0) return;
      if (action.sa_handler == SIG_DFL || action.sa_handler == SIG_IGN) return;
      if (action.sa_flags & SA_SIGINFO) {
        if (!is_first) return;
        dsm__after_ctrl_c_info = action.sa_sigaction;
        action.sa_sigaction = dsm__note_ctrl_c_info;
      } else {
        if (dsm__after_ctrl_c && dsm__after_ctrl_c != action.sa_handler) return;
        dsm__after_ctrl_c = action.sa_handler;
        action.sa_handler = dsm__note_ctrl_c;
      }
      if (is_first) pthread_atfork(NULL, NULL, dsm__unwatch_ctrl_c);
      sigaction(SIGINT, &action, NULL);
    }

    #define dsm__is_main_thread() (syscall(SYS_gettid) == getpid())
    """
    int interrupted_pid "dsm__interrupted_pid"
    void watch "dsm__watch_ctrl_c"() noexcept
    bint is_main_thread "dsm__is_main_thread"() noexcept
    int getpid() noexcept

cdef uint64_t watched_ns = 0


cdef inline void forget() noexcept:
    global interrupted_pid
    if interrupted_pid and is_main_thread():  # other threads do not know of the interrupt
        interrupted_pid = 0


def note_submission():
    """Record that the program continues. This makes at most one system call per clock tick."""
    global watched_ns
    cdef uint64_t now = dsm_os_recent_ns()
    if now != watched_ns:
        watched_ns = now
        watch()
    forget()


def note_wait():
    """Record that the program waits for a call that has not finished."""
    watch()
    forget()


def note_interrupt():
    """Record a `KeyboardInterrupt`, which another library's handler may have raised."""
    global interrupted_pid
    interrupted_pid = getpid()


def was_interrupted():
    """Return whether no submission or wait of the main thread has followed the last Ctrl-C."""
    return interrupted_pid == getpid()
