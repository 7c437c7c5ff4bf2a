# `mp.Pipe`: connections with the standard descriptors, frames and pickles, and fewer copies.
#
# A frame is a length and a pickle that `pickle.loads` reads without this package. The pickle is a
# record (record_codec.pyx) if possible, and otherwise the one of `ForkingPickler`. A record's large
# arrays and bytes objects move directly between their own memory and the kernel. Such a frame is:
#
#   TABLE_START, the table's length, the table, POP, piece, buffer, piece, ..., buffer, piece
#
# The table has the length of each piece and buffer, negated for a buffer that is a bytearray. The
# piece before a buffer ends with that buffer's opcode and length.
#
# A receiver reads exactly one frame, and all of it before it unpickles. An end holds no data
# between calls. Threads, forks and kills therefore affect it as they affect a standard end.
cimport cython
from cpython.buffer cimport PyBUF_ANY_CONTIGUOUS, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from cpython.ref cimport PyObject
from dsm_native._native.values.cpython_api cimport Class, class_attribute
from dsm_native._native.values.messages cimport loads
from libc.errno cimport EINTR, EPIPE, errno
from libc.stdint cimport INT32_MAX, int32_t, uint32_t
from posix.mman cimport madvise
from posix.uio cimport iovec, readv, writev

import copyreg
import io
import os
import pickle
import socket
import struct
from multiprocessing import connection, reduction
from types import BuiltinFunctionType

from dsm_native._native import upstream
from dsm_native._native.values.messages import is_customized, run_pickler
from dsm_native._native.values.record_codec import dump_with_offsets


cdef extern from "<arpa/inet.h>":
    enum: SOL_SOCKET, SO_SNDBUF
    uint32_t htonl(uint32_t number)
    uint32_t ntohl(uint32_t number)
    int getsockopt(int descriptor, int level, int name, void *value, unsigned *length)
    int setsockopt(int descriptor, int level, int name, const void *value, unsigned length)

cdef extern from "<fcntl.h>":
    enum: F_GETPIPE_SZ
    int fcntl(int descriptor, int command, ...)

cdef extern from "<sys/uio.h>":
    enum: RWF_NOWAIT, UIO_MAXIOV
    ssize_t pwritev2(int descriptor, const iovec *spans, int count, long offset, int flags)

cdef enum:
    LARGE_BYTES = 16384  # a shorter buffer is copied into its record
    SOCKET_BYTES_MAX = 1 << 22  # the kernel doubles this
    SOCKET_BYTES_DEFAULT = 1 << 18  # rounded up
    PROTO_BYTES = 2  # a record starts with two of these opcodes, and a pickle with one
    FRAME_BYTES = 9  # pickle's opcode FRAME
    FRAMED_RECORD_BYTES_MIN = 8  # the pickle of a shorter record has no FRAME
    PREFIX_BYTES = 11  # TABLE_START and the table's length
    OPCODE_BYTES = 9  # a buffer's opcode and length
    TABLE_BYTES = 29  # without a buffer, and with the FRAME that pickle omits for a large one
    TABLE_ENTRY_BYTES = 21  # two lengths, and longer opcodes than those of pickle
    RECORD_ATTEMPTS = 3
    RECORD_RETRY_PERIOD = 61  # a prime, so that it meets each kind of message in a cycle
    POPULATE_WRITE = 23  # for `madvise`; older headers lack the name

cdef bytes TABLE_START = b"\x80\x05\x80\x05\x80\x05B", POP = b"0", NEXT_BUFFER = b"\x97"
cdef bytes BINBYTES8 = b"\x8e", BYTEARRAY8 = b"\x96"
cdef object Standard = connection.Connection, ForkingPickler = reduction.ForkingPickler
cdef size_t PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
cdef object PROTOCOL = pickle.DEFAULT_PROTOCOL, Pickler = pickle.Pickler
cdef dict dispatch_table = copyreg.dispatch_table
cdef object reducers = upstream.find("multiprocessing.reduction:ForkingPickler._extra_reducers")
cdef dict standard_names = vars(connection)
cdef dict standard_methods = {
    name: getattr(Standard, name, None)
    for name in ("send", "recv", "_send_bytes", "_recv_bytes", "_send", "_recv")}
cdef bint was_patched = (
    type(upstream.find("multiprocessing.connection:Connection._read")) is not BuiltinFunctionType
    or getattr(ForkingPickler, "__module__", None) != reduction.__name__
    or any([getattr(method, "__globals__", None) is not standard_names
            for method in standard_methods.values()]))


cdef bint is_patched() except -1:
    # Programs replace the standard methods or their pickler, and eventlet replaces `os.read`.
    for name, method in standard_methods.items():
        if class_attribute(<Class *><PyObject *>Standard, name) != <PyObject *>method:
            return True
    return was_patched or standard_names.get("_ForkingPickler") is not ForkingPickler


cdef int find_descriptor(object end) except -1:
    # Runs before each system call, because a thread or a signal handler may have closed the end.
    handle = end._handle
    return end.fileno() if handle is None else handle


@cython.final
@cython.internal
cdef class Transfer:
    """Writes or fills a list of contiguous buffers. `spans[first:count]` remain to be done."""

    cdef Py_buffer *views
    cdef iovec *spans
    cdef Py_ssize_t first, count

    def __cinit__(self, list parts):
        self.views = <Py_buffer *>PyMem_Calloc(len(parts), sizeof(Py_buffer) + sizeof(iovec))
        if self.views == NULL:
            raise MemoryError()
        self.spans = <iovec *>(self.views + len(parts))
        for part in parts:
            self.set_part(self.count, part)
            self.count += 1
        self.advance(0)

    def __dealloc__(self):
        for index in range(self.count):
            PyBuffer_Release(&self.views[index])
        PyMem_Free(self.views)

    cdef int set_part(self, Py_ssize_t index, object part) except -1:
        PyBuffer_Release(&self.views[index])
        PyObject_GetBuffer(part, &self.views[index], PyBUF_ANY_CONTIGUOUS)
        self.spans[index] = iovec(self.views[index].buf, self.views[index].len)
        return 0

    cdef void advance(self, size_t length) noexcept:
        while self.first < self.count and length >= self.spans[self.first].iov_len:
            length -= self.spans[self.first].iov_len
            self.first += 1
        if length:
            self.spans[self.first].iov_base = <char *>self.spans[self.first].iov_base + length
            self.spans[self.first].iov_len -= length

    cdef int write_or_copy(self, int descriptor) except -1:
        # The program may change an array while `send` waits. So this holds the GIL, writes as much
        # as the kernel accepts at once, and copies the rest. An old kernel refuses the flag.
        cdef ssize_t length = pwritev2(
            descriptor, self.spans, min(self.count, <Py_ssize_t>UIO_MAXIOV), -1, RWF_NOWAIT)
        if length < 0 and errno == EPIPE:
            PyErr_SetFromErrno(OSError)
        self.advance(max(length, 0))
        for index in range(self.first, self.count):
            if type(<object>self.views[index].obj) is not bytes:
                self.set_part(index, PyBytes_FromStringAndSize(
                    <char *>self.spans[index].iov_base, self.spans[index].iov_len))
        return 0

    cdef void prefault(self) noexcept:
        # One call maps new memory faster than a fault for each page does.
        cdef size_t start, length
        for index in range(self.count):
            start = <size_t>self.spans[index].iov_base & ~(PAGE_BYTES - 1)
            length = self.spans[index].iov_len & ~(PAGE_BYTES - 1)
            if length >= 32 * PAGE_BYTES:
                with nogil:
                    madvise(<void *>start, length, POPULATE_WRITE)

    cdef int finish(self, object end, bint is_read, bint is_started) except -1:
        cdef ssize_t length
        cdef int descriptor, count
        while self.first < self.count:
            PyErr_CheckSignals()
            descriptor = find_descriptor(end)
            count = min(self.count - self.first, <Py_ssize_t>UIO_MAXIOV)
            with nogil:
                length = (readv(descriptor, self.spans + self.first, count) if is_read
                          else writev(descriptor, self.spans + self.first, count))
            if length > 0:
                self.advance(length)
                is_started = True
            elif length < 0 and errno != EINTR:
                PyErr_SetFromErrno(OSError)
            elif length == 0 and is_read:
                raise OSError("got end of file during message") if is_started else EOFError()
        return 0


cdef void enlarge_socket(int descriptor, int size) noexcept:
    # A socket's limit reserves no memory. A one-way pipe retains its size, because that counts
    # against a limit per user, beyond which every new pipe of the user gets only two pages.
    cdef int current = 0
    cdef unsigned length = sizeof(current)
    if getsockopt(descriptor, SOL_SOCKET, SO_SNDBUF, &current, &length) == 0 and current < 2 * size:
        setsockopt(descriptor, SOL_SOCKET, SO_SNDBUF, &size, length)


cdef int write_frame(object end, list parts, Py_ssize_t size, bint has_arrays) except -1:
    cdef uint32_t word = htonl(<uint32_t>size)
    parts.insert(0, (<char *>&word)[:4] if size <= INT32_MAX else struct.pack("!iQ", -1, size))
    cdef Transfer transfer = Transfer.__new__(Transfer, parts)
    if size >= 4 * LARGE_BYTES:
        enlarge_socket(find_descriptor(end), min(size, <Py_ssize_t>SOCKET_BYTES_MAX))
    if has_arrays:
        transfer.write_or_copy(find_descriptor(end))
    return transfer.finish(end, False, False)


cdef int write_pieces(object end, bytes record, list buffers) except -1:
    cdef list parts = [None], table = []
    cdef Py_ssize_t start = 0, size = 0, index, offset, length
    for index in range(0, len(buffers), 2):
        offset, buffer = buffers[index], buffers[index + 1]
        is_bytes = type(buffer) is bytes
        length = len(buffer) if is_bytes else buffer.nbytes
        opcode = (BINBYTES8 if is_bytes else BYTEARRAY8) + (<char *>&length)[:8]
        parts += record[start:offset] + opcode, buffer
        table += offset - start + OPCODE_BYTES, length if is_bytes else -length
        size += length + OPCODE_BYTES - 1
        start = offset + 1
    parts.append(record[start:])
    table.append(len(record) - start)
    parts[0] = TABLE_START + struct.pack(f"<I{len(table)}q", 8 * len(table), *table) + POP
    return write_frame(end, parts, size + len(parts[0]) + len(record), True)


cdef int fill(object end, list parts, bint is_started) except -1:
    return (<Transfer>Transfer.__new__(Transfer, parts)).finish(end, True, is_started)


cdef bytes read_bytes(object end, Py_ssize_t size, bint is_started=False):
    data = PyBytes_FromStringAndSize(NULL, size)
    fill(end, [data], is_started)
    return data


cdef object read_size(object end):
    header = read_bytes(end, 4)
    cdef int32_t size = <int32_t>ntohl((<uint32_t *><char *>header)[0])
    return int.from_bytes(read_bytes(end, 8)) if size == -1 else max(size, 0)


cdef object read_large_value(object end, Py_ssize_t size):
    cdef bytes prefix = read_bytes(end, PREFIX_BYTES)
    cdef Py_ssize_t count = int.from_bytes(prefix[len(TABLE_START):], "little") // 8, length
    if prefix.startswith(TABLE_START) and count % 2 and PREFIX_BYTES + 8 * count < size:
        prefix += read_bytes(end, 8 * count + len(POP), True)
        table = struct.unpack_from(f"<{count}q", prefix, PREFIX_BYTES)
        if len(prefix) + sum(map(abs, table)) == size:
            parts = [PyByteArray_FromStringAndSize(NULL, -length) if length < 0
                     else PyBytes_FromStringAndSize(NULL, length) for length in table]
            transfer = Transfer(parts)
            transfer.prefault()
            transfer.finish(end, True, True)
            pieces = [piece[:len(piece) - OPCODE_BYTES] for piece in parts[:count - 1:2]]
            return loads(NEXT_BUFFER.join([*pieces, parts[count - 1]]), parts[1::2])
    stream = memoryview(PyByteArray_FromStringAndSize(NULL, size))
    stream[:len(prefix)] = prefix
    fill(end, [stream[len(prefix):]], True)
    return loads(stream)


cdef bint may_block_sooner(object end, bytes record, list buffers, Py_ssize_t excess) except -1:
    # Programs send, join the sender, and only then receive. Several senders also rely on a short
    # write being atomic. So a frame may exceed the standard one only if that does not fit either.
    # In a socket, the table takes the space of the standard frame's separately written length.
    # `excess` bounds the record's extra bytes. An end that can also read is a socket.
    cdef Py_ssize_t size = len(record) - excess
    if buffers and not end._readable:
        excess += TABLE_BYTES + TABLE_ENTRY_BYTES * (len(buffers) // 2)
    if excess <= 0:
        return False
    for buffer in buffers[1::2]:
        size += len(buffer) if type(buffer) is bytes else buffer.nbytes
    if end._readable:
        return size <= SOCKET_BYTES_DEFAULT
    return size <= fcntl(find_descriptor(end), F_GETPIPE_SZ)


cdef bytes create_record(object end, object value, list buffers):
    cdef bytes record
    cdef Py_ssize_t excess
    record, excess = dump_with_offsets(value, reducers, PROTOCOL, buffers, LARGE_BYTES)
    if record is None:
        return None
    if buffers or len(record) - excess >= FRAMED_RECORD_BYTES_MIN:
        excess += PROTO_BYTES - FRAME_BYTES
    else:
        record = record[PROTO_BYTES:]
    return None if may_block_sooner(end, record, buffers, excess) else record


cdef object serialize(object end, object value, list buffers):
    # An attempt at a record may fail only at the value's last item. After a few failures in a row,
    # most messages therefore go straight to pickle. Both forms mean the same. A much shorter record
    # does not end such a run, because it saves less time than a failure costs.
    cdef size_t count = end._pickle_count
    if count < RECORD_ATTEMPTS or count % RECORD_RETRY_PERIOD == 0:
        record = create_record(end, value, buffers)
        if record is not None:
            if count and (buffers or 4 * len(record) >= end._pickle_bytes):
                end._pickle_count = 0
            return record
        buffers.clear()
    end._pickle_count = count + 1
    file = io.BytesIO()
    pickler = Pickler(file, PROTOCOL)
    pickler.dispatch_table = dispatch_table | reducers
    run_pickler(pickler, value)
    end._pickle_bytes = file.tell()
    return file.getbuffer()


class Connection(Standard):
    """An end of `dsm_native.mp.Pipe`."""

    _pickle_count = 0  # of the current run
    _pickle_bytes = 0  # the length of the last pickle

    @cython.binding(True)
    def send(self, obj):
        """Send a picklable object."""
        if self._handle is None or not self._writable or is_patched() or is_customized():
            return super(Connection, self).send(obj)
        cdef list buffers = []
        stream = serialize(self, obj, buffers)
        if buffers:
            write_pieces(self, stream, buffers)
        else:
            write_frame(self, [stream], len(stream), False)

    @cython.binding(True)
    def recv(self):
        """Receive an object."""
        if self._handle is None or not self._readable or is_patched() or is_customized():
            return super(Connection, self).recv()
        cdef Py_ssize_t size = read_size(self)
        return loads(read_bytes(self, size)) if size < LARGE_BYTES else read_large_value(self, size)

    @cython.binding(True)
    def _send_bytes(self, buf):
        view = memoryview(buf)
        if is_patched() or view.strides != (1,):
            return super(Connection, self)._send_bytes(buf)
        # As in the standard class, a short buffer is copied before the call may wait.
        write_frame(self, [view if len(view) > LARGE_BYTES else view.tobytes()], len(view), False)

    @cython.binding(True)
    def _recv_bytes(self, maxsize=None):
        if is_patched():
            return super(Connection, self)._recv_bytes(maxsize)
        size = read_size(self)
        if maxsize is not None and size > maxsize:
            return None
        file = io.BytesIO(read_bytes(self, size))  # adopts the bytes without a copy
        file.seek(size)
        return file

    @cython.binding(True)
    def __reduce__(self):
        # Picklers, such as loky's, have a reducer only for the exact standard class. They get an
        # instance of it that borrows the descriptor.
        twin = Standard.__new__(Standard)
        vars(twin).update(vars(self), _close=_Loan([self]))
        return adopt_end, (twin,)


class _Loan(list):
    """Replaces the `_close` of an end that borrows a descriptor, and keeps the owner alive."""

    def __call__(self):
        pass

    def __reduce__(self):
        return _Loan, ()


def adopt_end(end):
    """Turn an unpickled standard end into one of ours."""
    if type(end) is Standard:
        vars(end).pop("_close", None)
        end.__class__ = Connection
    return end


def create_pipe(duplex):
    """Return two connected ends. The program may have replaced the standard `Pipe` with ours."""
    if not duplex:
        reader, writer = os.pipe()
        return Connection(reader, True, False), Connection(writer, False, True)
    first, second = socket.socketpair()
    if first.gettimeout() is not None:
        first.setblocking(True)
        second.setblocking(True)
    return Connection(first.detach()), Connection(second.detach())
