# The call that each worker has taken, as the pool's watcher sees it (mp/_supervisor.py).
#
# After a worker's death, the watcher takes its early outcomes, decides on a retry, and reports the
# call as lost. The intake then repeats the call or fails it.


@cython.final
cdef class Supervision:
    """Finds, expires and recovers the call of a worker."""

    cdef CallTable calls
    cdef Encoder encoder
    cdef Intake intake

    def __init__(self, Encoder encoder not None, Intake intake not None):
        self.calls, self.encoder, self.intake = intake.calls, encoder, intake

    def is_ready(self, uint32_t worker):
        """Return whether the worker's process has finished its initializer."""
        return dsm_call_queue_is_ready(&self.calls.queue, worker)

    def is_busy(self, uint32_t worker):
        """Return whether the worker's process may have a call."""
        return dsm_call_queue_is_busy(&self.calls.queue, worker)

    cdef PendingCall call_of(self, uint32_t worker):
        cdef uint64_t serial
        with cython.critical_section(self.calls):
            serial = dsm_call_queue_taken(&self.calls.queue, worker)
            return self.calls.find(serial) if serial else None

    def catch_up(self, uint32_t worker):
        """Take the early outcomes of a dead worker. Return whether its call is isolated."""
        cdef PendingCall call
        with cython.critical_section(self.calls):
            call = self.call_of(worker)
            if call is None or not call.is_isolated:
                return False
            self.intake.admit_all()
        return True

    def find_call(self, uint32_t worker):
        """Return the function's name, first item and item count of the worker's call, or None."""
        cdef PendingCall call = self.call_of(worker)
        return None if call is None else call.describe()

    def find_single_call(self, uint32_t worker):
        """Return the number, name, function, args and kwargs of a worker's single call, or None."""
        cdef PendingCall call = self.call_of(worker)
        if call is None or call.first_item >= 0:
            return None
        function = call.function
        if isinstance(function, BaseTemplate):
            function = (<BaseTemplate>function).function
        return (call.job.number, name_function(function), function, *call.request[2:])

    def forbid_retry(self, uint32_t worker):
        """Make the attempt of a dead worker the last one of its call."""
        cdef PendingCall call = self.call_of(worker)
        if call is not None:
            call.losses = self.intake.retries

    def prepare_retry(self, uint32_t worker):
        """Return whether the call of a dead worker will run again. Raise what pickling raises.

        A retry sends the same message, unless that can be loaded only once.
        """
        cdef PendingCall call = self.call_of(worker)
        with cython.critical_section(self.calls):
            if call is None or not self.calls.has_slot(call) or call.losses >= self.intake.retries:
                return False
            if call.request is None or self.calls.is_stopped or not (
                    "multiprocessing.resource_sharer" in modules or "torch" in modules):
                return True
            message = call.message
            if call.span.size:
                message = self.calls.call_spool.read(&call.span, False)
        if not call.settled and is_single_use(stream_of(message)):
            self.encoder.renew(call)
        return True

    def expire(self, uint32_t worker, double timeout):
        """Return the seconds until the worker's call can expire. At 0, kill the worker."""
        cdef uint64_t timeout_ns = <uint64_t>(min(timeout, 1e9) * 1e9) + 1
        return dsm_call_queue_expire(&self.calls.queue, worker, timeout_ns) / 1e9

    def recover(self, uint32_t worker, bytes error not None):
        """Report the call of a dead worker as lost, with that encoded error."""
        cdef const char *payload = error
        while not self.calls.is_stopped and not dsm_call_queue_recover(
                &self.calls.queue, worker, payload, len(error)):
            time.sleep(FULL_RING_US * 1e-6)
