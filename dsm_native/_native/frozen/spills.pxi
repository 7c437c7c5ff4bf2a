# Part of frozen.pyx: the words of a large unfinished container, while its image goes to a file.
#
# They move from the writer's stack to scratch files in batches. A hash table is then written from
# its first slot to its last, in the order of the sorted hashes. No file is written in random order,
# because under a memory limit each such write would cost the disk a page.

cdef enum:
    RELEASED_WORDS = 1 << 17  # a pass unmaps what it has read after this many


@cython.final
@cython.internal
cdef class IndexSet:
    """Holds a bit for each index below a limit, and counts the members below an index."""

    cdef Scratch bits, ranks
    cdef uint64_t count, words

    def __init__(self, uint64_t limit):
        self.bits, self.ranks, self.words = Scratch(), Scratch(), (limit >> 6) + 1
        self.bits.reserve(8 * self.words)

    cdef inline void add(self, uint64_t index) noexcept:
        self.bits.base[index >> 3] |= 1 << (index & 7)
        self.count += 1

    cdef inline bint has(self, uint64_t index) noexcept:
        return self.bits.base[index >> 3] >> (index & 7) & 1

    cdef int seal(self) except -1:
        cdef uint64_t word, total = 0
        for word in range(self.words):
            self.ranks.push(total)
            total += count_ones(load(self.bits.base + 8 * word))
        return 0

    cdef inline uint64_t count_below(self, uint64_t index) noexcept:
        cdef uint64_t offset = 8 * (index >> 6), mask = (<uint64_t>1 << (index & 63)) - 1
        return load(self.ranks.base + offset) + count_ones(load(self.bits.base + offset) & mask)


@cython.final
@cython.internal
cdef class SpilledRow:
    cdef Scratch words
    cdef uint64_t bits, first_node  # the words without a node, and the lowest offset of the others

    def __init__(self, neighbor):
        self.words, self.bits, self.first_node = Scratch(), TAG_MASK, <uint64_t>-1
        self.words.window = Window(neighbor.create_scratch(), 0, neighbor.batch_bytes // 4)

    cdef int extend(self, const uint64_t *words, uint64_t count, unsigned stride) except -1:
        cdef uint64_t index, word
        for index in range(count):
            word = words[index * stride]
            if word & TAG_MASK >= FLOAT:
                self.first_node = min(self.first_node, word >> TAG_BITS)
            else:
                self.bits |= strip_sign(word)
            self.words.push(word)
        return 0

    cdef inline uint64_t get(self, uint64_t index) noexcept:
        return load(self.words.base + 8 * index)

    cdef uint64_t write(self, Scratch out, IndexSet omitted, Sorter replacements) except 0:
        # Returns the offset of the row. A replacement is an index, and one of the omitted words.
        cdef uint64_t start = out.used, count = self.words.used >> 3, index, word
        cdef unsigned width = choose_width(
            self.bits | (start - min(self.first_node, start)) << TAG_BITS)
        out.append_varint((count - (0 if omitted is None else omitted.count)) << 4 | (width - 1))
        for index in range(count):
            if index % RELEASED_WORDS == 0:
                self.words.window.release(False)
            if omitted is not None and omitted.has(index):
                continue
            word = self.get(index)
            if replacements is not None and replacements.left and replacements.head.key == index:
                word = replacements.head.value
                replacements.advance()
            word = make_relative(word, start) & <uint64_t>-1 >> 64 - 8 * width
            memcpy(out.reserve(8), &word, 8)
            out.used += width
        self.words = None
        return start


@cython.final
@cython.internal
cdef class SpilledTable:
    """The entries of a dict or set. In a stream, a key may occur once in each batch."""

    cdef Scratch out
    cdef SpilledRow keys, values
    cdef Sorter hashes  # with the index of each entry
    cdef Sorter replacements  # the index of a repeated key's first entry, and its last value
    cdef IndexSet repeats  # the later entries of such keys
    cdef uint64_t count
    cdef bint is_stream

    def __init__(self, Scratch out, bint has_values, bint is_stream):
        file = out.window.file
        self.out, self.is_stream, self.keys = out, is_stream, SpilledRow(file)
        self.values = SpilledRow(file) if has_values else None
        self.hashes = Sorter(file, 0 if is_stream else 32)  # `home_slot` uses the high half

    cdef int extend(self, const Entry *entries, uint64_t count) except -1:
        cdef uint64_t index
        self.keys.extend(&entries.key, count, 3)
        if self.values is not None:
            self.values.extend(&entries.value, count, 3)
        for index in range(count):
            self.hashes.add(entries[index].code, self.count + index)
        self.count += count
        return 0

    cdef uint64_t write(self) except 0:
        # Returns the offset of the dict, or of the key table of a set.
        if self.is_stream:
            self.merge_repeats(self.find_equal_hashes())
        check_key_count(self.count)
        cdef uint64_t start, table = self.keys.write(self.out, self.repeats, None)
        self.write_slots()
        if self.values is None:
            return table
        start = self.values.write(self.out, self.repeats, self.replacements)
        self.out.append_varint(table)
        return start

    cdef Sorter find_equal_hashes(self):
        # Returns the index of the first entry with a hash, paired with that of each later one.
        cdef Sorter hashes = self.hashes, pairs = Sorter(self.out.window.file, 0)
        cdef Pair first
        hashes.rewind()
        while hashes.left:
            first = hashes.head
            hashes.advance()
            while hashes.left and hashes.head.key == first.key:
                pairs.add(first.value, hashes.head.value)
                hashes.advance()
        pairs.rewind()
        return pairs

    cdef int merge_repeats(self, Sorter pairs) except -1:
        if pairs.left == 0:
            return 0
        cdef Image written = Image.__new__(Image)
        self.repeats, self.replacements = IndexSet(self.count), Sorter(self.out.window.file, 0)
        self.out.window.release(True)
        self.keys.words.window.release(True)
        if self.values is not None:
            self.values.words.window.release(True)
        while pairs.left:
            self.merge_group(pairs, written)
            PyErr_CheckSignals()
        self.out.window.release(False)
        self.count -= self.repeats.count
        self.repeats.seal()
        return self.replacements.rewind()

    cdef int merge_group(self, Sorter pairs, Image written) except -1:
        # Takes the entries with one hash. Their keys may still differ, as -1 and -2 do.
        cdef uint64_t first = pairs.head.key, index
        cdef list distinct = [(first, read_written(written, self.out, self.keys.get(first)))]
        cdef dict last_entries = {}
        while pairs.left and pairs.head.key == first:
            index = pairs.head.value
            key = read_written(written, self.out, self.keys.get(index))
            for position, other in distinct:
                if other == key:
                    self.repeats.add(index)
                    last_entries[position] = index
                    break
            else:
                distinct.append((index, key))
            pairs.advance()
        if self.values is not None:
            for position, index in last_entries.items():
                self.replacements.add(position, self.values.get(index))
        return 0

    cdef int write_slots(self) except -1:
        cdef Scratch out = self.out
        cdef uint64_t slots = count_slots(self.count), start = out.used, end = start + 4 * slots
        cdef uint64_t wrapped = start, code, index
        cdef uint32_t slot, mask = index_mask(self.count)
        self.hashes.rewind()
        while self.hashes.left:
            code, index = self.hashes.head.key, self.hashes.head.value
            self.hashes.advance()
            if self.repeats is not None:
                if self.repeats.has(index):
                    continue
                index -= self.repeats.count_below(index)
            slot = <uint32_t>code & ~mask | <uint32_t>(index + 1)
            if out.used < end:
                out.skip_to(max(out.used, start + 4 * home_slot(code, slots)))
                out.append(&slot, 4)
            else:  # probing continues at the first slot
                while <uint32_t>load(out.base + wrapped):
                    wrapped += 4
                out.set_bits(wrapped, &slot, 4)
                wrapped += 4
        self.hashes = None
        return out.skip_to(end)
