# Part of actor_calls.pyx: starts the calls in an actor's process, and sends their replies.
# Only the thread that runs the methods uses it.


@cython.final
cdef class Call:
    """A call that has started. It has a method's name while it is to run, and then an outcome."""

    cdef readonly object caller, number, method, args, kwargs, kind, body
    cdef object tag

    def fail(self, failure):
        """Make an encoded exception the outcome."""
        self.kind, self.body, self.method = FAILURE, (failure, ()), None


cdef Call start(object server, object item):
    cdef Call call = Call.__new__(Call)
    data, buffers = split(item)
    call.caller, call.number, call.tag = CALL.unpack_from(data)
    call.kind, call.body = CANCELLED, (b"", ())
    link, progress = call.caller + server._identity, server._progress
    started = call.number << PID_BITS | server._pid
    try:
        if call.caller not in server._replies:
            server._meet_caller(call.caller)
        try:
            progress.put(link, started)
        except StoreFullError:
            server._put_in_headroom(link, started)
        mark = link, call.number
        is_cancelled = mark in progress and server._confirm_cancel(mark)
        body = memoryview(data)[CALL.size:]
        if buffers is None:
            body, buffers = server._read_parts(data)
        if body and not is_cancelled:
            call.method, call.args, call.kwargs = decode(body, buffers)
    except BaseException as error:
        call.fail(server._encode_failure(error))
    return call


cdef int finish(object server, Call call, object result) except -1:
    try:
        call.body = encode(server, result, is_atom(result), None)
        call.kind, call.method = RESULT, None
    except BaseException as error:
        call.fail(server._encode_failure(error))
    return 0


cdef int send_reply(object server, object caller, object number, object kind,
                    object body) except -1:
    if not server._is_stopped and caller in server._progress:  # a dead caller has been removed
        replies = server._replies.get(caller)
        if replies is None:
            replies = server._open_replies(caller)
        replies.put(join(REPLY.pack(server._identity, number, kind), body))
    return 0


class ServerCore:
    """The native part of an `ActorProcess`."""

    def _start(self, item):
        """Record that a call has started, and unpickle it unless it is cancelled."""
        return start(self, item)

    def _extend_batch(self, list calls, Py_ssize_t max_size):
        """Start the waiting calls of the same method, as far as each caller's order allows."""
        cdef Call call
        cdef Py_ssize_t size = 1  # cancelled calls only get their reply with the batch
        cdef dict passed_over = self._passed_over
        queue, backlog, tag = self._calls, self._backlog, (<Call?>calls[0]).tag
        while size < max_size and passed_over:
            call = backlog.start_next(tag)
            if call is None:
                break
            calls.append(call)
            size += call.method is not None
        if size == max_size or (passed_over and backlog.is_full):
            return
        try:
            for _ in range(<Py_ssize_t>queue._counts()[0]):
                item = queue.get(False)
                caller, _number, its_tag = CALL.unpack_from(split(item)[0])
                if its_tag == tag and caller not in passed_over:
                    call = start(self, item)
                    calls.append(call)
                    size += call.method is not None
                    if size == max_size:
                        break
                elif not backlog.add(item):
                    break
        except (QueueEmptyError, LockTimeoutError, CorruptError):
            pass

    def _finish(self, Call call not None, result):
        """Make a result the outcome, or else the error of pickling it."""
        finish(self, call, result)

    def _finish_batch(self, list calls, list results):
        """Like `_finish` for each call, but an exception among the results fails its call."""
        cdef Call call
        for call, result in zip(calls, results):
            if isinstance(result, BaseException):
                call.fail(self._encode_failure(result))
            else:
                finish(self, call, result)

    def _send(self, caller, number, kind, body):
        """Queue a reply."""
        send_reply(self, caller, number, kind, body)

    def _reply_all(self, list calls):
        """Send the outcomes in order."""
        cdef Call call
        for call in calls:
            try:
                send_reply(self, call.caller, call.number, call.kind, call.body)
            except ClosedError:
                raise
            except DSMError as error:
                self._reply_persistently(call.caller, call.number, call.kind, call.body, error)
