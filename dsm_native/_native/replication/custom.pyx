# Runs protocols written in Python as members of consensus regions (csrc/consensus/member.h).
#
# A separate driver thread calls them with the GIL, as the simulator does: `step` for each message
# and `tick` at intervals. A value to be decided arrives as a "propose" message from a client, and
# is repeated until it is decided. A value that the protocol applies is decided. Messages and
# durable writes are pickled.
from dsm_native._native.core cimport (
    DSM_OK, DSM_USAGE, dsm_status, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle
from libc.stddef cimport size_t
from libc.string cimport memcpy

import heapq
import os
import pickle

from dsm_native._native.hooks import resolve
from dsm_native.exceptions import ClosedError

cdef extern from "consensus/member.h" nogil:
    enum:
        DSM_MESSAGE_BYTES
    size_t DSM_MESSAGE_HEAD_BYTES
    ctypedef struct dsm_message:
        uint32_t bytes
        uint8_t body[4000]
    ctypedef struct dsm_cut:
        uint64_t upto
        uint8_t replica
    ctypedef struct dsm_member_group "dsm_group":
        uint32_t region
        uint8_t replica_count
    ctypedef struct dsm_journal:
        uint32_t count
    ctypedef struct dsm_member:
        dsm_journal journal
        void *state
        unsigned replica
        uint64_t wake_us
        dsm_member_group group
    ctypedef struct dsm_protocol:
        const char *name
        int (*describe)(const dsm_message *message, char *text, size_t capacity) noexcept
        dsm_status (*open)(dsm_member *member, uint64_t now_us) noexcept
        void (*close)(dsm_member *member) noexcept
        void (*receive)(dsm_member *member, const dsm_message *message, uint64_t now_us) noexcept
        void (*tick)(dsm_member *member, uint64_t now_us) noexcept
        void (*propose)(dsm_member *member, dsm_cut cut, uint64_t now_us) noexcept
        void (*read)(dsm_member *member, uint64_t upto, uint64_t now_us) noexcept
        void (*died)(dsm_member *member, unsigned replica, uint64_t now_us) noexcept
    void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                         uint32_t bytes) noexcept
    void dsm_member_save(dsm_member *member, uint32_t number, const void *bytes,
                         uint32_t length) noexcept
    dsm_status dsm_member_load(dsm_member *member, uint32_t number, void *bytes, uint32_t capacity,
                               uint32_t *length) noexcept
    void dsm_member_decide(dsm_member *member, dsm_cut cut) noexcept
    void dsm_member_publish(dsm_member *member) noexcept
    bint dsm_member_has_saved_state(const dsm_member *member) noexcept
    void dsm_member_halt(dsm_member *member) noexcept
    void dsm_member_answer(dsm_member *member, uint64_t upto) noexcept
    cdef struct dsm_cluster_custom "dsm_cluster":
        const dsm_protocol *custom

cdef extern from "node/cluster_state.h" nogil:
    pass

cdef enum:
    WRITE_BYTES = 1 << 16
    SAVED_BYTES = WRITE_BYTES + 16  # with the rank
    TICK_US = 10000

cdef object find_factory = None  # region number -> factory of its protocol
cdef object Message = None  # of dsm_native.testing, once a protocol needs it
cdef int CLIENT = -1
cdef dict custom_members = {}  # keeps alive the objects that the members' states point to


cdef class CustomMember:
    """A member's protocol instance, and the journal numbers of its durable keys."""

    cdef dsm_member *member
    cdef object protocol
    cdef dict numbers  # key -> (its number in the journal, the rank of its first write)
    cdef list free     # a heap of the numbers whose keys were deleted
    cdef uint64_t rank

    cdef int begin(self, uint64_t now) except -1:
        cdef bytearray buffer = bytearray(SAVED_BYTES)
        cdef unsigned char[::1] window = buffer
        cdef uint32_t length = 0, number
        cdef dsm_status status
        if dsm_member_has_saved_state(self.member) and self.member.journal.count == 0:
            raise RuntimeError("cannot start the member: its saved state is lost; call readmit()")
        saved = []
        self.numbers, self.free = {}, []
        for number in range(self.member.journal.count):
            with nogil:
                status = dsm_member_load(self.member, number, &window[0], SAVED_BYTES, &length)
            if status != DSM_OK:
                raise RuntimeError(
                    "cannot start the member: part of its saved state is lost; call readmit()")
            if length == 0:
                self.free.append(number)
                continue
            rank, key, value = pickle.loads(buffer[:length])
            self.numbers[key] = number, rank
            self.rank = max(self.rank, <uint64_t>rank)
            saved.append((rank, number, key, value))
        durable = {key: value for _, _, key, value in sorted(saved)}
        make = find_factory(self.member.group.region)
        seed = int.from_bytes(os.urandom(7), "little")
        self.protocol = make(self.member.replica, durable, seed, now)
        return 0

    cdef int keep(self, key, value) except -1:
        cdef uint32_t number
        cdef bytes data = b""
        if key not in self.numbers:
            if value is None:
                return 0
            self.rank += 1
            unused = heapq.heappop(self.free) if self.free else len(self.numbers)
            self.numbers[key] = unused, self.rank
        number, rank = self.numbers[key]
        if value is None:
            del self.numbers[key]
            heapq.heappush(self.free, number)
        else:
            data = pickle.dumps((rank, key, value))
        cdef const unsigned char *start = data
        cdef uint32_t length = <uint32_t>len(data)
        if length > SAVED_BYTES:
            raise ValueError(f"cannot persist {key!r}: the pickle exceeds {WRITE_BYTES:,} bytes; "
                             f"split the value across several keys")
        with nogil:
            dsm_member_save(self.member, number, start, length)
        return 0

    cdef int send(self, message, list own) except -1:
        cdef bytes data
        cdef const unsigned char *start
        cdef uint32_t length
        cdef unsigned target
        if message.target == self.member.replica:
            own.append(message)
            return 0
        if message.target == CLIENT:
            return 0  # clients read the region instead
        data = pickle.dumps((message.source, message.kind, message.body))
        start, length, target = data, <uint32_t>len(data), message.target
        if length > DSM_MESSAGE_BYTES:
            raise ValueError(f"cannot send {message!r}: its pickle has {length:,} bytes, more than "
                             f"{DSM_MESSAGE_BYTES:,}; split it into several messages")
        with nogil:
            dsm_member_send(self.member, target, 0, start, length)
        return 0

    cdef int decide(self, item) except -1:
        cdef dsm_cut cut
        what, replica, upto = item
        if what == "requests":
            cut.replica, cut.upto = replica, upto
            with nogil:
                dsm_member_decide(self.member, cut)
                dsm_member_publish(self.member)
        elif replica == self.member.replica:
            dsm_member_answer(self.member, upto)
        return 0

    cdef int apply_outputs(self, outputs, uint64_t now) except -1:
        cdef list own = []
        while True:
            for message in outputs.send_now:
                self.send(message, own)
            for key, value in outputs.persist:
                self.keep(key, value)
            for message in outputs.send_after_persist:
                self.send(message, own)
            for item in outputs.apply:
                self.decide(item)
            if not own:
                return 0
            outputs = self.protocol.step(own.pop(0), now)

    cdef int dispatch(self, str kind, body, uint64_t now) except -1:
        message = Message(CLIENT, self.member.replica, kind, body)
        return self.apply_outputs(self.protocol.step(message, now), now)


cdef void end(dsm_member *member) noexcept:
    # An exception in user code affects only its member, which halts.
    import sys
    import traceback
    print(f"the protocol of member {member.replica} of region {member.group.region} "
          f"raised an exception. The member is unresponsive until readmit():", file=sys.stderr)
    traceback.print_exc()
    custom_close(member)
    dsm_member_halt(member)


cdef dsm_status custom_open(dsm_member *member, uint64_t now_us) noexcept with gil:
    global Message
    cdef CustomMember self = CustomMember()
    self.member = member
    try:
        Message = resolve("message_class")
        self.begin(now_us)
        hold(member, self)
        member.wake_us = now_us
        return DSM_OK
    except ClosedError:  # the cluster is stopping
        return DSM_USAGE
    except BaseException:
        end(member)
        return DSM_USAGE


cdef void hold(dsm_member *member, CustomMember self) noexcept:
    custom_members[<size_t>member] = self
    member.state = <void *>self


cdef void custom_close(dsm_member *member) noexcept with gil:
    member.state = NULL
    custom_members.pop(<size_t>member, None)


cdef void custom_receive(dsm_member *member, const dsm_message *message,
                         uint64_t now_us) noexcept with gil:
    cdef CustomMember self = <CustomMember>member.state
    try:
        source, kind, body = pickle.loads(
            message.body[:message.bytes - <uint32_t>DSM_MESSAGE_HEAD_BYTES])
        self.apply_outputs(self.protocol.step(Message(source, member.replica, kind, body), now_us),
                           now_us)
    except BaseException:
        end(member)


cdef void custom_tick(dsm_member *member, uint64_t now_us) noexcept with gil:
    cdef CustomMember self = <CustomMember>member.state
    member.wake_us = now_us + TICK_US
    try:
        self.apply_outputs(self.protocol.tick(now_us), now_us)
    except BaseException:
        end(member)


cdef void custom_propose(dsm_member *member, dsm_cut cut, uint64_t now_us) noexcept with gil:
    cdef CustomMember self = <CustomMember>member.state
    try:
        self.dispatch("propose", ("requests", cut.replica, cut.upto), now_us)
    except BaseException:
        end(member)


cdef void custom_read(dsm_member *member, uint64_t upto, uint64_t now_us) noexcept with gil:
    # Once this proposal is decided, the member knows all earlier decisions.
    cdef CustomMember self = <CustomMember>member.state
    try:
        self.dispatch("propose", ("read", member.replica, upto), now_us)
    except BaseException:
        end(member)


cdef void custom_died(dsm_member *member, unsigned replica, uint64_t now_us) noexcept nogil:
    pass


cdef int describe(const dsm_message *message, char *text, size_t capacity) noexcept with gil:
    try:
        _, kind, body = pickle.loads(
            message.body[:message.bytes - <uint32_t>DSM_MESSAGE_HEAD_BYTES])
        summary = f"{kind} {body!r}".expandtabs().encode()[:capacity]
    except BaseException:
        summary = b"?"
    memcpy(text, <const char *>summary, len(summary))
    return <int>len(summary)


cdef dsm_protocol protocol
protocol.name = "custom"
protocol.describe = describe
protocol.open = custom_open
protocol.close = custom_close
protocol.receive = custom_receive
protocol.tick = custom_tick
protocol.propose = custom_propose
protocol.read = custom_read
protocol.died = custom_died


def drive_custom(Handle handle, find):
    """Make this node run protocols written in Python.

    `find(region number)` returns the protocol's factory, like the simulator's `Factory`.
    """
    global find_factory
    find_factory = find
    (<dsm_cluster_custom *>handle.cluster).custom = &protocol
