"""The time limits of exits, in seconds. Each outer limit follows from those of its steps."""

# The steps of a node, a deputy or an actor (_cluster/worker/exit.py).
BUSY_S = 0.5  # for a running task, call or thread to notice a stop
EXIT_S = 4.0  # for exit handlers, finalizers and open files
FLUSH_S = 1.0  # for a reader to consume the last output
CACHES_S = 10.0  # to save a write-back cache
REMOVED_EXIT_S = 10.0  # replaces EXIT_S in a removed node
REPLACED_EXIT_S = 30.0  # for a node that is to be replaced, if no other process kills it

# Until another process kills a node. DSM__RESTART_MS in handle.pyx repeats the first.
KILL_S = EXIT_S + FLUSH_S
REMOVAL_S = CACHES_S + REMOVED_EXIT_S + KILL_S

# The stop of a unit (nodes/guard.py), after its last client has exited.
LAST_CALL_S = 5.0  # for a busy actor
SIGTERM_S = LAST_CALL_S + KILL_S  # for all workers, whose writes belong in the checkpoint

# The subprocesses of an exited worker (nodes/grace.py). A filter reads a pipe from the worker.
SUBPROCESS_S = 0.5
FILTER_IDLE_S = 30.0  # in total
FILTER_IDLE_ON_OUTPUT_S = 10.0  # if it writes no file and holds a pipe of the program's output
FILTER_S = 600.0  # even if it works
