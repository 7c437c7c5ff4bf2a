# Part of actor_calls.pyx: sends calls, receives their replies, and completes their futures.
#
# No signal handler runs between two compiled steps, so Ctrl-C can neither lose a reply nor leave
# the receiver's lock held.


cpdef settle(future, kind, data=None):
    """Store the outcome of a resident's future, unless it has one."""
    condition = future._condition
    with condition._lock:
        if future._state != "PENDING":
            return
        future._unread = None if kind == CANCELLED else (kind, data)
        future._state = "CANCELLED_AND_NOTIFIED" if kind == CANCELLED else "FINISHED"
        if future._done_callbacks:
            future._callbacks.calls.put(future._run_callbacks)
        if condition._waiters:
            condition.notify_all()
        for waiter in future._installed_waiters:
            if kind == CANCELLED:
                waiter.add_cancelled(future)
            else:
                (waiter.add_result if kind == RESULT else waiter.add_exception)(future)


cpdef settle_call(future, kind, data=None):
    """Like `settle`, for the future of an actor's call."""
    future._shared.clear()
    settle(future, kind, data)
    for alarm in future._alarms:
        alarm.put(None)


cdef int send(object link, object future, object body) except -1:
    link._number = future._number = number = link._number + 1
    try:
        if link._max_pending is not None:
            link._admit(future)
        sent = link.sent
        sent.append(future)
        head = CALL.pack(link.caller.identity, number, hash64(future._method.encode()))
        # A single call has nothing to share.
        if len(sent) > 1 and (body[1] or len(body[0]) > link._small_bytes_max):
            link._send_large(head, body)
        else:
            link._queue.put(join(head, body))
    except BaseException as error:
        settle_call(future, ERROR, error)
        if not isinstance(error, QueueFullError):
            link._withdraw(number)
        raise
    return 0


cdef int deliver(object link, object number, object kind, object data) except -1:
    sent = link.sent
    while sent and (future := sent[0])._number <= number:
        if future._number == number and kind != LOST:
            settle_call(future, kind, data)
        elif future._state == "PENDING":  # a process may have lost a whole batch
            settle_call(future, ERROR, link._lost(future, int(data) if kind == LOST else 0))
        if sent and sent[0] is future:
            sent.popleft()
    return 0


class LinkCore:
    """The native part of a `Link`."""

    def call(self, method, tuple args, dict kwargs):
        """Send a call, or hold it until the futures among the arguments are done."""
        cdef bint is_plain = True, has_inputs = False
        if version_of(self._records, self.key) != self._version:
            self._check_record()
        future, inputs = self._create_future(self, method), None
        for value in (*args, *kwargs.values()) if kwargs else args:
            if not is_atom(value):
                is_plain = False
                has_inputs = has_inputs or issubclass(type(value), Future)
        if has_inputs:
            inputs, args, kwargs = self._take_inputs(args, kwargs)
        body = encode(self, (method, args, kwargs), is_plain, future)
        with self._lock:
            if not has_inputs and not self._held:
                send(self, future, body)
                return future
            self._hold(future, inputs or {}, body)
        if has_inputs:
            self._await_inputs(future, inputs)
        return future

    def _send(self, future, body):
        """Number a call and queue it. The caller holds `_lock`."""
        send(self, future, body)

    def deliver(self, number, kind, data):
        """Complete a call and fail the unanswered ones before it. Safe to repeat."""
        deliver(self, number, kind, data)


cdef bint receive_one(object caller, double seconds) except -1:
    # Delivers one reply. False if none arrives in time.
    arrived = caller._arrived
    if not arrived:
        if seconds > 0 and not caller._sleepers:
            (<Spinner?>caller._spinner).spin()
        try:
            arrived.append(caller._replies.get(seconds > 0, max(0.0, seconds)))
        except QueueEmptyError:
            return False
    item = arrived[0]
    data, buffers = split(item)
    actor, number, kind = REPLY.unpack_from(data)
    link = caller.links.get(actor.hex())
    if link is not None:
        body = memoryview(data)[REPLY.size:]
        deliver(link, number, kind, (body, buffers) if kind == RESULT else body)
    if arrived and arrived[0] is item:
        arrived.popleft()
    return True


cdef int drain(object caller) except -1:
    for _ in range(len(caller._arrived) + caller._replies._counts()[0]):
        receive_one(caller, 0.0)
    return 0


cdef int wake_successor(object caller) except -1:
    for alarm, future in (<dict>caller._sleepers).copy().items():
        if future._state == "PENDING":
            alarm.put(None)
            break
    return 0


cdef bint receive(object caller, object future, double deadline) except -1:
    cdef double moment, slice_s = caller._slice_s
    if caller.pid != get_pid():
        caller._check_process()
    receiving = caller._receiving
    if not receiving.acquire(False):
        return False
    try:
        while future is None or future._state == "PENDING":
            moment = now()
            if moment >= caller._check_at:
                caller._check_at = moment + slice_s
                caller._check_links()
            elif not receive_one(caller, min(slice_s, deadline - moment)) and moment >= deadline:
                break
        if caller._sleepers:
            drain(caller)
    except ClosedError:
        caller._fail_all(future)
    finally:
        receiving.release()
        if caller._sleepers:
            wake_successor(caller)
    return True


class CallerCore:
    """The native part of a `Caller`."""

    def receive(self, future, double deadline):
        """Receive replies until the future is done, or the deadline has passed and none is left.

        Returns False if another thread is receiving.
        """
        return receive(self, future, deadline)

    def wait(self, future, double deadline=INFINITY):
        """Return when the future is done or the deadline has passed."""
        cdef double left
        if receive(self, future, deadline):
            return
        alarm = _queue.SimpleQueue()  # unlike a lock, it may be released twice
        try:
            future._alarms.append(alarm)
            self._sleepers[alarm] = future
            while future._state == "PENDING" and not receive(self, future, deadline):
                left = deadline - now()
                if left <= 0:
                    return
                try:  # the timeout makes up for a successor that was interrupted
                    alarm.get(True, min(left, <double>self._slice_s))
                except _queue.Empty:
                    pass
        finally:
            self._sleepers.pop(alarm, None)
            future._alarms = [other for other in future._alarms if other is not alarm]

    def drain(self):
        """Deliver the replies that have arrived. The caller must be the receiving thread."""
        drain(self)

    def _wake_successor(self):
        """Have a waiting thread receive the replies, after this one has released the lock."""
        wake_successor(self)
