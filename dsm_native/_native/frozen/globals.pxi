# Part of frozen.pyx: lists the classes and functions that pickles name, without running them.

cdef enum:  # opcodes, named as in pickletools
    OP_GLOBAL = 0x63
    OP_STACK_GLOBAL = 0x93
    OP_MEMOIZE = 0x94
    OP_FRAME = 0x95

cdef enum:
    SCANNED_NODES_MAX = 1 << 16  # bounds the memory; a forgotten node is only scanned again


cdef inline int get_argument_bytes(char opcode) noexcept:
    # For the opcodes of protocol 5. A negative result is the size of the argument's length.
    if opcode in b"Kh\x80\x82":
        return 1
    if opcode in b"M\x83":
        return 2
    if opcode in b"Jj\x84":
        return 4
    if opcode in b"G\x95":
        return 8
    if opcode in b"C\x8a\x8c":
        return -1
    if opcode in b"BX\x8b":
        return -4
    return -8 if opcode in b"\x8d\x8e\x96" else 0


@cython.final
@cython.internal
cdef class GlobalScanner:
    cdef set names  # the module and the qualified name, as bytes with a newline after each

    cdef int scan_image(self, object data) except -1:
        cdef Image image = open_image(data, True)
        return self.scan_word(image, image.root, set())

    cdef int scan_word(self, Image image, uint64_t word, set seen) except -1:
        # The writer has limited the depth.
        cdef Row row, keys
        cdef uint64_t index
        if word & TAG_MASK == OBJECT:
            return self.scan_object(image, word, seen)
        if word & TAG_MASK < TUPLE:
            return 0
        open_row(image, word >> TAG_BITS, &row)
        if row.is_repeated and word in seen:
            return 0
        for index in range(row.count):
            self.scan_word(image, row_word(image, &row, index), seen)
            if index & 0xFFFF == 0xFFFF:
                PyErr_CheckSignals()
        if is_dict_tag(word & TAG_MASK):
            open_keys(image, &row, &keys)
            self.scan_word(image, keys.offset << TAG_BITS | SET, seen)
        return self.remember(word, seen) if row.is_repeated else 0

    cdef int remember(self, uint64_t word, set seen) except -1:
        if len(seen) == SCANNED_NODES_MAX:
            seen.clear()
        seen.add(word)
        return 0

    cdef int scan_object(self, Image image, uint64_t word, set seen) except -1:
        cdef StoredObject stored
        open_object(image, word, &stored, False)
        if stored.codec == CODEC_ARRAY or stored.length > BLOCK_BYTES and word in seen:
            return 0
        self.scan_pickle(image.base + stored.start, stored.length)
        if stored.codec == CODEC_PICKLE_BUFFERS:
            for view in open_buffers(image, &stored, False, False):
                inner = (get_address(view) - image.base) << TAG_BITS | BYTES
                if self.is_image(get_address(view), len(view)) and inner not in seen:
                    self.scan_image(view)
                    self.remember(inner, seen)
        return self.remember(word, seen) if stored.length > BLOCK_BYTES else 0

    cdef bint is_image(self, const uint8_t *data, uint64_t length) noexcept:
        # An instance may hold a frozen container.
        cdef Header header
        if length < HEADER_BYTES or memcmp(data, <char *>MAGIC, 8):
            return False
        memcpy(&header, data, HEADER_BYTES)
        return (length == header.body_bytes + 8 * count_blocks(header.body_bytes)
                and header.checksum == dsm_hash64(&header, HEADER_BYTES - 8, 0))

    cdef int scan_pickle(self, const uint8_t *data, uint64_t length) except -1:
        # A short string is represented by the offset of its length, and any other object by 0.
        cdef uint64_t start, end = 0, number, top = 0, below = 0
        cdef uint8_t opcode
        cdef int size
        cdef list memo = []
        while end < length:
            opcode, start, number = data[end], end + 1, 0
            size = get_argument_bytes(<char>opcode)
            end = start + abs(size)
            memcpy(&number, data + start, min(end, length) - start)
            if end > length or size < 0 and number > length - end:
                fail("a pickle is truncated")
            if size < 0:
                if self.is_image(data + end, number):
                    self.scan_image(data[end:end + number])
                end += number
            if opcode == OP_GLOBAL:
                while end < length and number < 2:
                    number += data[end] == c'\n'
                    end += 1
                self.names.add(data[start:end])
            elif opcode == OP_STACK_GLOBAL and top and below:
                self.names.add(b"\n".join((data[below + 1:below + 1 + data[below]],
                                           data[top + 1:top + 1 + data[top]], b"")))
            if opcode == OP_MEMOIZE:
                memo.append(top)
            elif opcode in b"hj" and number < <uint64_t>len(memo):  # BINGET, LONG_BINGET
                below, top = top, memo[number]
            elif opcode != OP_FRAME:
                below, top = top, start if opcode == 0x8C else 0  # SHORT_BINUNICODE
        return 0


def list_globals(image, bytes stream=None):
    """Return the module and the name of each global in the bytes of a new image and in a pickle."""
    cdef GlobalScanner scanner = GlobalScanner()
    scanner.names = set()
    scanner.scan_image(image)
    if stream is not None:
        scanner.scan_pickle(stream, len(stream))
    return {tuple(name.decode(errors="replace").split("\n")[:2]) for name in scanner.names}
