# A native handler that reports SIGTERM to a waiting thread, for _cluster/sigterm.py.
#
# A Python handler alone is not enough. Only the main thread can set one, and it does not run while
# that thread stays in a native call. In a forked child, this handler takes the default action.
#
# The waiting thread needs the GIL to save. After the signal, a watchdog therefore adds up the time
# in which no Python thread has sent a heartbeat. It then runs a command that saves from outside,
# and takes the default action itself.
#
# The same command runs if C code calls `exit` while Python is running, as a busy worker of uWSGI
# does in its signal handler.
#
# An exit handler of Python cannot change the exit status, so one of C reports a failed last save.

cdef extern from * nogil:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <pthread.h>
    #include <semaphore.h>
    #include <signal.h>
    #include <spawn.h>
    #include <stdatomic.h>
    #include <stdio.h>
    #include <stdlib.h>
    #include <string.h>
    #include <sys/wait.h>
    #include <unistd.h>
    #define DSM__TERM_TICK_MS 50
    #define DSM__TERM_EXIT_MS 5000 /* in `exit`, where the process may hold a lock of the cluster */
    #define DSM__TERM_STALL_MS 1000 /* without the GIL, before the command starts */
    #define DSM__TERM_LIMIT_MS 10000 /* without the GIL, before the process ends in any case */
    static sem_t dsm__term_wakes;
    static atomic_int dsm__term_owner, dsm__term_pending, dsm__term_listens;
    static atomic_uint dsm__term_beats;
    static atomic_bool dsm__term_dismissed;
    static atomic_int dsm__term_command_owner;
    /* One allocation: the words, NULL, the variables, NULL, and their text. NULL: no watchdog. */
    static _Atomic(char **) dsm__term_command;
    static void (*volatile dsm__term_python)(int); /* the C half of a Python handler, or SIG_DFL */

    static void dsm__term_report(void) {
      if (!atomic_exchange(&dsm__term_pending, 1)) sem_post(&dsm__term_wakes);
    }

    static int dsm__term_is(void (*handler)(int)) {
      struct sigaction current;
      return sigaction(SIGTERM, NULL, &current) == 0 && current.sa_handler == handler;
    }

    static void dsm__term_handle(int number) {
      int error = errno;
      if (atomic_load(&dsm__term_owner) == getpid()) {
        if (dsm__term_is(dsm__term_handle)) { /* or else a later handler has called this one */
          dsm__term_report();
          if (dsm__term_python != SIG_DFL) dsm__term_python(number);
        }
      } else if (dsm__term_is(dsm__term_handle)) {
        signal(number, SIG_DFL);
        raise(number);
      }
      errno = error;
    }

    static void dsm__term_prepare(void) {
      if (atomic_load(&dsm__term_owner) == getpid()) return;
      sem_init(&dsm__term_wakes, 0, 0);
      atomic_store(&dsm__term_pending, 0);
      atomic_store(&dsm__term_listens, 0);
      atomic_store(&dsm__term_dismissed, false);
      atomic_store(&dsm__term_owner, getpid());
    }

    static void dsm__term_install(void) {
      struct sigaction action = {.sa_handler = dsm__term_handle, .sa_flags = SA_ONSTACK};
      struct sigaction current;
      sigaction(SIGTERM, NULL, &current);
      if (current.sa_handler == dsm__term_handle || current.sa_handler == SIG_IGN) return;
      dsm__term_python = current.sa_handler;
      sigaction(SIGTERM, &action, NULL);
    }

    static void dsm__term_exit(void) {
      sigset_t none;
      sigemptyset(&none);
      signal(SIGTERM, SIG_DFL);
      pthread_sigmask(SIG_SETMASK, &none, NULL);
      raise(SIGTERM);
      _exit(128 + SIGTERM); /* only PID 1 gets here */
    }

    /* Returns 0 if no process has started. */
    static pid_t dsm__term_spawn(char **words) {
      pid_t pid;
      sigset_t blocked;
      posix_spawnattr_t options;
      posix_spawn_file_actions_t files;
      char **variables = words;
      while (*variables++) continue;
      sigemptyset(&blocked);
      sigaddset(&blocked, SIGTERM);
      posix_spawnattr_init(&options);
      posix_spawnattr_setsigmask(&options, &blocked);
      posix_spawnattr_setflags(&options, POSIX_SPAWN_SETSIGMASK);
      posix_spawn_file_actions_init(&files);
      posix_spawn_file_actions_addopen(&files, 1, "/dev/null", O_WRONLY, 0);
      posix_spawn_file_actions_addopen(&files, 2, "/dev/null", O_WRONLY, 0);
      if (!words[0] || posix_spawn(&pid, words[0], &files, &options, words, variables)) pid = 0;
      posix_spawn_file_actions_destroy(&files);
      posix_spawnattr_destroy(&options);
      return pid;
    }

    /* Python code that runs beside the command may write after its snapshot, so it is repeated. */
    static void *dsm__term_watch(void *command) {
      unsigned stalled_ms = 0, due_ms = DSM__TERM_STALL_MS, beats_at_start = 0;
      for (pid_t saver = 0; stalled_ms < DSM__TERM_LIMIT_MS;) {
        unsigned beats = atomic_load(&dsm__term_beats);
        usleep(DSM__TERM_TICK_MS * 1000);
        if (atomic_load(&dsm__term_dismissed)) return NULL;
        if (beats == atomic_load(&dsm__term_beats)) stalled_ms += DSM__TERM_TICK_MS;
        if (saver && waitpid(saver, NULL, WNOHANG) != 0) {
          if (beats_at_start == atomic_load(&dsm__term_beats)) break;
          saver = 0;
        } else if (!saver && stalled_ms >= due_ms) {
          beats_at_start = beats;
          due_ms = stalled_ms + DSM__TERM_STALL_MS;
          saver = dsm__term_spawn(command);
        }
      }
      dsm__term_exit();
      return NULL;
    }

    static void dsm__term_start_watchdog(void) {
      pthread_t thread;
      sigset_t all, before;
      char **command = atomic_exchange(&dsm__term_command, NULL);
      if (!command) return;
      sigfillset(&all);
      pthread_sigmask(SIG_SETMASK, &all, &before);
      if (pthread_create(&thread, NULL, dsm__term_watch, command) == 0) pthread_detach(thread);
      pthread_sigmask(SIG_SETMASK, &before, NULL);
    }

    static void dsm__term_set_command(char **command) {
      free(atomic_exchange(&dsm__term_command, command));
      atomic_store(&dsm__term_command_owner, getpid());
    }

    /* Unlike a handler of `atexit`, this follows the one in which a server finalizes Python. */
    __attribute__((destructor)) static void dsm__term_save_at_exit(void) {
      if (atomic_load(&dsm__term_command_owner) != getpid() || !Py_IsInitialized()) return;
      char **command = atomic_exchange(&dsm__term_command, NULL);
      pid_t saver = command ? dsm__term_spawn(command) : 0;
      for (int ms = 0; saver && ms < DSM__TERM_EXIT_MS; ms += DSM__TERM_TICK_MS) {
        usleep(DSM__TERM_TICK_MS * 1000);
        if (waitpid(saver, NULL, WNOHANG) != 0) return;
      }
    }

    static atomic_int dsm__failed_pid;

    #ifdef __GLIBC__ /* which continues with the remaining handlers after a nested `exit` */
    static void dsm__replace_status(int status, void *unused) {
      (void)unused;
      if (status % 256 == 0 && atomic_load(&dsm__failed_pid) == getpid()) exit(1);
    }
    #define dsm__watch_status() on_exit(dsm__replace_status, NULL)

    typedef struct dsm__word { uint64_t offset, value; char path[]; } dsm__word;

    static void dsm__write_if_failed(int status, void *pending) {
      const dsm__word *word = pending;
      int file = status % 256 ? open(word->path, O_WRONLY | O_NOFOLLOW | O_CLOEXEC) : -1;
      if (file < 0) return;
      (void)!pwrite(file, &word->value, sizeof(word->value), (off_t)word->offset);
      close(file);
    }

    static void dsm__write_at_failed_exit(const char *path, uint64_t offset, uint64_t value) {
      dsm__word *word = malloc(sizeof(dsm__word) + strlen(path) + 1);
      if (!word) return;
      word->offset = offset, word->value = value;
      strcpy(word->path, path);
      on_exit(dsm__write_if_failed, word);
    }
    #else
    static void dsm__replace_status(void) {
      if (atomic_load(&dsm__failed_pid) != getpid()) return;
      fflush(NULL);
      _exit(1);
    }
    #define dsm__watch_status() atexit(dsm__replace_status)
    #define dsm__write_at_failed_exit(path, offset, value) ((void)0)
    #endif

    static void dsm__fail_exit(void) {
      if (!atomic_exchange(&dsm__failed_pid, getpid())) dsm__watch_status();
    }

    static int dsm__term_wait(void) {
      atomic_store(&dsm__term_listens, 1);
      while (sem_wait(&dsm__term_wakes) != 0) continue;
      atomic_store(&dsm__term_listens, 0);
      if (!atomic_exchange(&dsm__term_pending, 0)) return 0;
      dsm__term_start_watchdog();
      return 1;
    }

    static void dsm__term_await_listener(void) {
      for (int i = 0; i < 10000 && !atomic_load(&dsm__term_listens); i++) usleep(50);
    }

    #define dsm__term_beat() atomic_fetch_add(&dsm__term_beats, 1)
    #define dsm__term_dismiss() atomic_store(&dsm__term_dismissed, true)
    #define dsm__term_is_default() (dsm__term_is(SIG_DFL) || dsm__term_is(dsm__term_handle))
    #define dsm__term_release() sem_post(&dsm__term_wakes)
    """
    void dsm__fail_exit() noexcept
    void dsm__write_at_failed_exit(const char *path, uint64_t offset, uint64_t value) noexcept
    void dsm__term_prepare() noexcept
    void dsm__term_install() noexcept
    void dsm__term_report() noexcept
    void dsm__term_release() noexcept
    void dsm__term_exit() noexcept
    void dsm__term_await_listener() noexcept
    void dsm__term_set_command(char **command) noexcept
    void dsm__term_beat() noexcept
    void dsm__term_dismiss() noexcept
    bint dsm__term_is_default() noexcept
    bint dsm__term_wait() noexcept

from dsm_native._native.free_threading cimport stop_threads
from libc.errno cimport EINTR, errno
from libc.signal cimport SIG_DFL, SIGTERM, signal
from libc.string cimport memcpy
from posix.wait cimport waitpid


def is_sigterm_default():
    """Return whether the signal has its default action or this handler."""
    return dsm__term_is_default()


def prepare_sigterm():
    """Call this in each process before `await_sigterm` and `install_sigterm`."""
    dsm__term_prepare()


def install_sigterm():
    """Set the handler. It also triggers the Python handler, if there is one."""
    dsm__term_install()


def report_sigterm():
    """Make `await_sigterm` return True."""
    dsm__term_report()


def release_sigterm():
    """Remove this handler if it is set, and make `await_sigterm` return False."""
    if dsm__term_is_default():
        signal(SIGTERM, SIG_DFL)
    dsm__term_release()


def await_sigterm():
    """Wait for the signal and return True, or for `release_sigterm` and return False."""
    cdef bint is_signaled
    with nogil:
        is_signaled = dsm__term_wait()
    return is_signaled


def await_sigterm_listener():
    """Wait briefly until another thread is in `await_sigterm`, and thus needs no GIL."""
    with nogil:
        dsm__term_await_listener()


def set_sigterm_command(list words, list variables not None):
    """Set the watchdog's command, which may be empty. With None, no watchdog starts."""
    if words is None:
        dsm__term_set_command(NULL)
        return
    cdef list entries = [*words, None, *variables, None]
    cdef size_t size = sum(len(entry or b"") + 1 for entry in entries)
    cdef char **command = <char **>calloc(1, len(entries) * sizeof(char *) + size)
    if command == NULL:
        raise MemoryError
    cdef char *text = <char *>(command + len(entries))
    for index, entry in enumerate(entries):
        if entry is not None:
            command[index] = <char *>memcpy(text, <char *>entry, len(entry))
            text += len(entry) + 1
    dsm__term_set_command(command)


def send_sigterm_heartbeat():
    """Report to the watchdog that Python threads still get the GIL."""
    dsm__term_beat()


def dismiss_sigterm_watchdog():
    """Leave the exit to the calling thread."""
    dsm__term_dismiss()


def fail_exit():
    """Make this process exit with status 1 instead of 0, unless it calls `os._exit`."""
    dsm__fail_exit()


def write_at_failed_exit(bytes path not None, uint64_t offset, uint64_t value):
    """Write a word to a file if this process exits with another status than 0."""
    dsm__write_at_failed_exit(path, offset, value)


def exit_after(list children):
    """Pause all Python threads, wait for these child processes, and take the default action."""
    cdef int pid
    stop_threads()  # this waits for long native calls, so the watchdog must still run
    dsm__term_dismiss()
    for pid in children:
        while waitpid(pid, NULL, 0) < 0 and errno == EINTR:
            pass
    dsm__term_exit()
