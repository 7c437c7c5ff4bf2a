# The limit of `max_workers`. worker_channel.pyx includes this file.
#
# A lane has at most `width` permits, and a task needs one from its sending until its end, through
# all retries. A permit stays with the process that has run a task for it, so that an initializer
# runs in only `width` processes. Before that, and after that process's exit, it moves to an idle
# node. No method runs Python code, so each is atomic.


@cython.final
cdef class Permit:
    """The right of a lane to run one task at a time on a node."""

    cdef WorkerChannel channel
    cdef uint32_t incarnation  # of the process that has answered a task of this permit, or 0
    cdef Task task

    cdef bint is_free(self) noexcept:
        # An abandoned task has no receiver, but may still run.
        if self.task is not None and self.task.receiver is None and self.task.slot < 0:
            if self.task.answered_by:
                self.incarnation = self.task.answered_by
            self.task = None
        return self.task is None

    cdef void move_to(self, WorkerChannel channel) noexcept:
        if self.channel is not None:
            self.channel.permits -= 1
        self.channel, self.incarnation = channel, 0
        if channel is not None:
            channel.permits += 1

    def __del__(self):
        cdef Hold hold
        lock_tasks(&hold)
        self.move_to(None)
        unlock_tasks(&hold)


@cython.final
cdef class Lane:
    """The tasks of an executor with `max_workers`, of which at most `width` run at once."""

    cdef readonly object waiting
    cdef readonly Py_ssize_t width
    cdef list permits

    def __cinit__(self, Py_ssize_t width):
        self.width, self.waiting, self.permits = width, deque(), []

    def advance(self, list serving, list bound, bint others):
        """Give free permits to waiting tasks. Return whether the lane has unfinished tasks.

        Args:
            serving: The channels of the nodes that accept tasks.
            bound: The queue of each node.
            others: Whether other processes also submit tasks.
        """
        cdef Permit permit
        cdef int collects = pause_collector()
        try:
            for permit in self.permits:
                if not permit.is_free():
                    self.use(permit, serving, bound, others)
                elif permit.channel in serving and not load_of(permit.channel, bound, others):
                    if self.waiting or self.requeue_delayed(bound):
                        self.use(permit, serving, bound, others)
            while self.waiting and len(self.permits) < min(self.width, len(serving)):
                permit = Permit.__new__(Permit)
                permit.move_to(self.choose(serving, bound, others))
                self.permits.append(permit)
                self.use(permit, serving, bound, others)
            for permit in self.permits:
                if permit.task is None and self.waiting:
                    self.use(permit, serving, bound, others)
        finally:
            if collects:
                PyGC_Enable()
        for permit in self.permits:
            if permit.task is not None:
                return True
        return bool(self.waiting)

    cdef bint requeue_delayed(self, list bound) except -1:
        # Takes back one task that waits for a busy node. Returns whether there was one.
        cdef Permit permit
        for permit in self.permits:
            if not (permit.is_free() or permit.channel.idle()) and self.requeue(permit, bound):
                return True
        return False

    cdef bint requeue(self, Permit permit, list bound) except -1:
        cdef Task task = permit.task
        if not take_back(task, permit.channel, bound):
            return False
        task.node, permit.task = -1, None
        self.waiting.appendleft(task)
        return True

    cdef int use(self, Permit permit, list serving, list bound, bint others) except -1:
        # Moves the permit if that helps, and gives it a task if it has none.
        cdef WorkerChannel other, channel = permit.channel
        cdef Task task
        cdef bint serves = channel in serving
        if not serves or (permit.incarnation != channel.incarnation and not channel.idle()):
            if permit.task is not None and channel.has_started(permit.task):
                return 0
            other = self.choose(serving, bound, others)
            if not serves or (other is not None and not load_of(other, bound, others)):
                if (permit.task is None or self.requeue(permit, bound)) and other is not None:
                    permit.move_to(other)
                    serves = True
        task = first_task(self.waiting) if permit.task is None and serves else None
        if task is not None and permit.task is None:  # it may have got one during a finalizer
            permit.task, task.node, task.has_permit = task, permit.channel.node, True
            bound[task.node].append(self.waiting.popleft())
        return 0

    cdef WorkerChannel choose(self, list serving, list bound, bint others):
        # Returns the least busy node without a permit of this lane, and avoids other lanes' nodes.
        cdef WorkerChannel channel, best = None
        cdef Py_ssize_t cost, least = ALL_ITEMS
        for channel in serving:
            cost = (load_of(channel, bound, others) << 20) + channel.permits
            if cost < least and not self.has_permit_on(channel):
                best, least = channel, cost
        return best

    cdef bint has_permit_on(self, WorkerChannel channel) except -1:
        for permit in self.permits:
            if (<Permit>permit).channel is channel:
                return True
        return False

    cdef bint can_use(self, list idle) except -1:
        # Whether a further task would start at once on one of these channels.
        if self.waiting:
            return False
        for permit in self.permits:
            if (<Permit>permit).is_free() and (<Permit>permit).channel in idle:
                return True
        return len(self.permits) < self.width


cdef Py_ssize_t load_of(WorkerChannel channel, list bound, bint others) except -1:
    return channel.in_flight + len(bound[channel.node]) + (others and not channel.idle())


cdef bint take_back(Task task, WorkerChannel channel, list bound) except -1:
    # Removes an unstarted task from a node's mailbox or queue. Returns False if it is in neither.
    if task.slot >= 0:
        return channel.revoke(task)
    if task not in bound[channel.node]:
        return False
    bound[channel.node].remove(task)
    return True
