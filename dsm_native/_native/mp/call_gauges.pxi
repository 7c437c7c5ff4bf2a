# Gauges: what each worker is doing, and where its time has gone. They follow the queue in its file.
#
# A worker writes its gauge, and the owner does so between two of its processes. Readers take no
# lock, so the times of a running worker can be off by its current step. Clocks are read per chunk.
# The CPU time takes a system call, so a worker records it once in a few milliseconds, and the owner
# also does so when it needs the value.

cdef extern from "os/os_worker_signals.h" nogil:
    ctypedef struct dsm_atomic_u32:
        pass
    ctypedef struct dsm_os_worker_signals_shm:
        dsm_atomic_u32 is_interrupted
    uint32_t dsm_load_acquire_u32(const dsm_atomic_u32 *word)
    void dsm_store_release_u32(dsm_atomic_u32 *word, uint32_t value)

# The declaration in `posix.time` takes the pid as an object.
cdef extern from "<time.h>" nogil:
    int clock_getcpuclockid(pid_t pid, clockid_t *clock)

cdef enum:
    ABSENT, STARTING, WAITING, LOADING, RUNNING, REPLYING, PHASE_COUNT

cdef tuple PHASE_NAMES = ("absent", "starting", "waiting", "loading", "running", "replying")

cdef struct Gauge:
    uint64_t slowest_serial, slowest_ns  # the owner reads this cache line for each outcome
    uint64_t has_quit                    # a call has raised SystemExit, or a similar exception
    uint64_t padding[11]
    uint64_t phase, since_ns
    uint64_t calls, calls_before_chunk   # of the function, including the running one
    uint64_t spent_ns[<int>PHASE_COUNT]
    uint64_t cpu_ns, earlier_cpu_ns      # of the current process, and of its predecessors
    dsm_os_worker_signals_shm signals


cdef inline uint64_t enter_phase(Gauge *gauge, uint64_t phase) noexcept:
    # Returns the duration of the previous phase.
    cdef uint64_t now = dsm_os_monotonic_ns()
    cdef uint64_t spent = now - gauge.since_ns, previous = gauge.phase
    gauge.phase, gauge.since_ns = phase, now
    gauge.spent_ns[previous % PHASE_COUNT] += spent
    return spent


cdef void record_cpu_time(Gauge *gauge, clockid_t clock) noexcept:
    cdef timespec spent
    if clock_gettime(clock, &spent) == 0:
        gauge.cpu_ns = max(gauge.cpu_ns, <uint64_t>spent.tv_sec * 1_000_000_000 + spent.tv_nsec)


cdef object open_stack_report(Gauge *gauge):
    return StackReport(PyMemoryView_FromMemory(<char *>&gauge.signals, sizeof(gauge.signals),
                                               PyBUF_WRITE))


cdef object name_function(object function):
    # It runs no code of the program, and shows no arguments.
    if isinstance(function, BaseTemplate):
        function = (<BaseTemplate>function).function
    while type(function) is partial or type(function) is MethodType:
        function = function.func if type(function) is partial else function.__func__
    kind = type(function)
    if kind is FunctionType or kind is BuiltinFunctionType or kind is type:
        return function.__qualname__
    try:  # compiled functions and wrappers
        name = PyObject_GenericGetAttr(function, "__name__")
    except Exception:
        name = None
    return name if type(name) is str else kind.__qualname__


@cython.final
cdef class WorkerGauge:
    """The owner's view of one worker's gauge."""

    cdef QueueEnd end  # owns the mapping
    cdef Gauge *gauge
    cdef readonly object stacks  # valid only while this object exists

    def __init__(self, OwnerEnd owner not None, uint32_t worker):
        self.end, self.gauge = owner.calls, &owner.calls.gauges[worker]
        self.stacks = open_stack_report(self.gauge)

    def record_start(self):
        """Prepare for a new process."""
        self.stacks.clear()
        self.gauge.earlier_cpu_ns += self.gauge.cpu_ns
        self.gauge.cpu_ns = self.gauge.has_quit = 0
        enter_phase(self.gauge, STARTING)

    def record_cpu_time(self, int pid):
        """Update the CPU time of the current process, unless that process is gone."""
        cdef clockid_t clock
        if clock_getcpuclockid(pid, &clock) == 0:
            record_cpu_time(self.gauge, clock)

    def record_exit(self):
        """Stop the clock of a process that has exited."""
        enter_phase(self.gauge, ABSENT)

    def read_phase(self):
        """Return the current phase, its seconds so far, and the running item's index in a chunk."""
        cdef uint64_t since = self.gauge.since_ns
        return (PHASE_NAMES[self.gauge.phase], (dsm_os_monotonic_ns() - since) / 1e9,
                <Py_ssize_t>(self.gauge.calls - self.gauge.calls_before_chunk) - 1)

    def read_seconds(self):
        """Return the total time of each phase."""
        totals = {name: self.gauge.spent_ns[index] / 1e9 for index, name in enumerate(PHASE_NAMES)}
        phase, seconds, _ = self.read_phase()
        totals[phase] += seconds
        return totals

    @property
    def calls(self):
        """The number of calls of a function that have started."""
        return self.gauge.calls

    @property
    def cpu_seconds(self):
        """The recorded CPU time of all processes so far."""
        return (self.gauge.earlier_cpu_ns + self.gauge.cpu_ns) / 1e9

    @property
    def has_quit(self):
        """Whether a call has ended the process with an exception such as SystemExit."""
        return self.gauge.has_quit != 0

    @property
    def is_interrupted(self):
        """Whether Ctrl-C has reached the current call or wait."""
        return dsm_load_acquire_u32(&self.gauge.signals.is_interrupted) != 0
