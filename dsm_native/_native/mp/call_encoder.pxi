# The messages of the owner's calls: the first one, and a new one when that cannot be sent again.
#
# Pickling runs code of the program, so it happens outside the critical section. Each step then
# checks that its call is still in its place.


@cython.final
@cython.internal
cdef class Encoder:
    cdef CallTable calls
    cdef object errors, dump_refused

    def __init__(self, CallTable calls, errors, dump_refused):
        self.calls, self.errors, self.dump_refused = calls, errors, dump_refused

    cdef tuple dump(self, PendingCall call):
        # Returns the results of `convert`.
        cdef tuple request = call.request
        if call.is_split:
            request = request[0], request[1], request[2][:1], None
        cdef bint is_template = isinstance(request[1], BaseTemplate)
        cdef tuple converted = convert(request[1].dump if is_template else dump_call, request)
        if converted[1] is None:
            return converted
        encoded, error, interruption = converted
        if not is_template and isinstance(error, (PicklingError, AttributeError)):
            encoded, error, interruption = convert(self.dump_refused, request)
        return encoded, None if error is None else self.errors.for_unsent_call(error), interruption

    cdef object resume(self, PendingCall call):
        # Sends the remaining items. Returns the exception of a signal handler, or None.
        request = call.request  # this reference delays finalizers until the step is complete
        with cython.critical_section(self.calls):
            if not call.is_suspended or not self.calls.has_slot(call):
                return None
            if call.settled:
                call.request = request[0], request[1], request[2][call.settled:], None
                call.first_item += call.settled
                call.item_count, call.settled = call.item_count - call.settled, 0
        held = call.held
        message, error, interruption = self.dump(call)
        with cython.critical_section(self.calls):
            if call.is_suspended and self.calls.has_slot(call) and not self.calls.is_stopped:
                call.is_suspended = False
                self.calls.launch(call, message, error)
        del held
        return interruption

    cdef int renew(self, PendingCall call) except -1:
        # Replaces the call's message, which can be loaded only once. Raises what pickling raises.
        encoded, error, _ = self.dump(call)
        if error is not None:
            raise error
        message, held = encoded[0], (encoded[1], call.held)
        with cython.critical_section(self.calls):
            if self.calls.has_slot(call):
                self.calls.free_span(call)
                call.message, call.held = message, held
        return 0
