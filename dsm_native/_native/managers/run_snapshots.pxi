# Reads the dict of one root (runs.pxi), and prepares the root that follows it.

cdef enum:
    RUNS_MAX = 40  # sizes grow geometrically, so only a full store leads to this many
    LONG_ROW_BYTES = 256
    LONG_ROOT_FACTOR = 4


cdef inline bint fits_root(RunHeader run, size_t root_bytes) noexcept:
    # Long rows get more space, because otherwise every other write would store a run.
    if run.rows_end > run.count * LONG_ROW_BYTES:
        root_bytes *= LONG_ROOT_FACTOR
    return run.rows_end <= root_bytes


@cython.final
@cython.no_gc
cdef class Snapshot:
    """The dict of one root. It can prepare one change, which lookups do not see.

    A change is a list of drafts. The `merged` newest runs have become part of it, and the root's
    own run is the first of those. Methods raise MissingPartError if the root is outdated.
    """

    cdef RegionReader region
    cdef readonly bytes data
    cdef const RootHeader *root
    cdef const RunHeader *runs[RUNS_MAX]
    cdef list retained  # objects whose memory the runs and drafts are in
    cdef Resolver resolver
    cdef Draft *drafts
    cdef size_t draft_count
    cdef uint64_t next_ordinal, floor, merged
    cdef char gap[9]
    cdef readonly object version
    cdef readonly uint64_t length
    cdef readonly bint has_changed, has_other_keys
    cdef readonly dict created  # the objects that the change adds, by number
    cdef readonly list released  # the garbage that the change leaves

    def __cinit__(self, RegionReader region not None, bytes data not None, version):
        self.region, self.data, self.version = region, data, version
        self.root = <const RootHeader *>PyBytes_AS_STRING(data)
        self.length, self.next_ordinal = self.root.length, self.root.next_ordinal
        self.has_other_keys = self.root.has_other_keys
        self.runs[0] = <const RunHeader *>(self.numbers() + self.root.run_count
                                           + self.root.garbage_count)
        self.retained, self.released, self.created = [], [], {}

    def __dealloc__(self):
        PyMem_Free(self.drafts)

    cdef inline const int64_t *numbers(self) noexcept:
        return <const int64_t *>(self.root + 1)

    cdef inline const RunHeader *open(self, size_t age) except NULL:
        if self.runs[age] == NULL:
            self.retained.append(
                open_object(self.region, self.numbers()[age - 1], <const void **>&self.runs[age]))
        return self.runs[age]

    def close(self):
        """Discard the drafts and unpin the runs, so that deleting a run frees it at once."""
        memset(&self.runs[1], 0, sizeof(self.runs) - sizeof(self.runs[0]))
        self.draft_count, self.resolver = 0, None
        self.retained.clear()

    # ---- reading ------------------------------------------------------------------------------

    @property
    def garbage(self):
        """The numbers that the root lists for deletion."""
        return [self.numbers()[self.root.run_count + at] for at in range(self.root.garbage_count)]

    cdef const Row *find(self, const Row *key) except? NULL:
        cdef const RunHeader *run
        cdef size_t age, offset
        for age in range(self.root.run_count + 1):
            run = self.open(age)
            offset = find_slot(run, key)[0]
            if offset:
                return follow(run, offset) if is_live(find_value(follow(run, offset))) else NULL
        return NULL

    cdef inline const Row *find_next(self, const RunHeader *keys, size_t index) except? NULL:
        cdef const RunHeader *oldest = self.runs[self.root.run_count]
        if oldest != NULL and index + 2 * LOOKAHEAD < keys.count:
            prefetch(find_first_slot(oldest, find_row(keys, index + 2 * LOOKAHEAD)))
            prefetch(follow(oldest, find_first_slot(oldest, find_row(keys, index + LOOKAHEAD))[0]))
        return self.find(find_row(keys, index))

    cdef object load_entry(self, const char *value):
        if value[0] != CELL_REFERENCE:
            return decode_cell(value)
        if self.resolver is None:
            self.resolver = Resolver.__new__(Resolver)
        return self.resolver.load(self.region, read_word(value))

    def get(self, Batch batch not None, default):
        """Return the entry of the batch's first key, or the default."""
        cdef const Row *row = self.find_next(batch.run, 0) if batch.run.count else NULL
        return default if row == NULL else self.load_entry(find_value(row))

    def find_all(self, Batch batch not None):
        """Return for each key of the batch whether it is present."""
        return [self.find_next(batch.run, index) != NULL for index in range(batch.run.count)]

    def list_entries(self):
        """Return the entries of the values, in insertion order."""
        self.merge_all()
        return [self.load_entry(self.drafts[index].value) for index in range(self.draft_count)]

    def list_keys(self):
        """Return the keys, in insertion order. Unpickling them can run the program's code."""
        self.merge_all()
        return [load_key(self.drafts[index].key) for index in range(self.draft_count)]

    # ---- preparing a change -------------------------------------------------------------------

    cdef int reserve(self, size_t count) except -1:
        cdef void *drafts = PyMem_Realloc(self.drafts, (self.draft_count + count) * sizeof(Draft))
        if drafts == NULL:
            raise MemoryError
        self.drafts = <Draft *>drafts
        return 0

    cdef inline void add(self, uint64_t ordinal, const Row *key, const char *value) noexcept:
        self.drafts[self.draft_count] = Draft(ordinal, key, value)
        self.draft_count += 1
        self.has_changed = True

    cdef inline int release(self, const char *value) except -1:
        if value[0] == CELL_REFERENCE:
            self.released.append(read_word(value))
        return 0

    def apply(self, Batch batch not None, bint inserts=True, bint removes=False):
        """Insert or skip the batch's absent keys, and remove or overwrite the present ones.

        A batch with large entries can only insert and overwrite.
        """
        cdef const Row *row
        cdef const Row *old
        cdef const char *value
        cdef size_t index
        batch.build_index()
        self.retained.append(batch)
        if batch.objects:
            self.created.update(batch.objects)
        self.reserve(batch.run.count)
        for index in range(batch.run.count):
            row = find_row(batch.run, index)
            if batch.has_repeats and follow(batch.run, find_slot(batch.run, row)[0]) != row:
                self.release(find_value(row))
                continue
            old, value = self.find_next(batch.run, index), find_value(row)
            if old != NULL:
                if removes:
                    value = &TOMBSTONE
                self.release(find_value(old))
                self.add(old.ordinal, old, value)
                self.length -= removes
            elif inserts:
                self.add(self.next_ordinal, row, value)
                self.next_ordinal += 1
                self.length += 1
                self.has_other_keys |= batch.has_other_keys
        for index in range(1, self.draft_count):
            if self.drafts[index - 1].ordinal > self.drafts[index].ordinal:
                return self.sort_drafts()

    cdef object sort_drafts(self):
        # A radix sort by the bytes of the ordinals, which is several times as fast as qsort.
        cdef size_t starts[257]
        cdef size_t index, digit, shift = 0, count = self.draft_count
        self.reserve(count)
        cdef Draft *spare = self.drafts + count
        while shift < 64 and self.next_ordinal >> shift:
            memcpy(spare, self.drafts, count * sizeof(Draft))
            memset(starts, 0, sizeof(starts))
            for index in range(count):
                starts[(spare[index].ordinal >> shift & 255) + 1] += 1
            for digit in range(256):
                starts[digit + 1] += starts[digit]
            for index in range(count):
                digit = spare[index].ordinal >> shift & 255
                self.drafts[starts[digit]] = spare[index]
                starts[digit] += 1
            shift += 8

    def retain(self, Batch batch not None):
        """Remove the keys that the batch lacks. This may be repeated with other batches."""
        cdef size_t index, count = 0
        batch.build_index()
        self.merge_all()
        for index in range(self.draft_count):
            if find_slot(batch.run, self.drafts[index].key)[0]:
                self.drafts[count] = self.drafts[index]
                count += 1
            else:
                self.release(self.drafts[index].value)
                self.has_changed = True
        self.length = self.draft_count = count

    cdef const Row *find_below(self, uint64_t ordinal) except? NULL:
        cdef const Row *last = NULL
        cdef const Row *row
        cdef size_t age
        for age in range(self.root.run_count + 1):
            row = find_row_below(self.open(age), ordinal)
            if row != NULL and (last == NULL or row.ordinal > last.ordinal):
                last = row
        return last

    def pop_last(self):
        """Remove the newest key. Returns it, whether it is an entry, and its value's entry."""
        if not self.length:
            return None
        cdef const Row *last = self.find_below(self.next_ordinal)
        cdef const Row *row = last
        while not is_live(find_value(row)):
            row = self.find_below(
                read_word(find_value(row)) if find_value(row)[0] == CELL_GAP else row.ordinal)
        self.reserve(2)
        self.release(find_value(row))
        self.add(row.ordinal, row, &TOMBSTONE)
        self.length -= 1
        if row != last:  # the next call skips these tombstones
            self.gap[0] = CELL_GAP
            memcpy(&self.gap[1], &row.ordinal, 8)
            self.add(last.ordinal, last, self.gap)
        is_encoded = find_key(row)[0] != CELL_ABSENT
        key = decode_cell(find_key(row)) if is_encoded else load_key(row)
        return key, is_encoded, self.load_entry(find_value(row))

    cpdef clear(self):
        """Remove all keys, without reading the stored runs."""
        self.released = collect_references(self.runs[0])
        self.released += [-self.numbers()[age] for age in range(self.root.run_count)]
        self.length = self.draft_count = self.floor = 0
        self.has_other_keys = False
        self.merged, self.has_changed = self.root.run_count + 1, True

    # ---- merging ------------------------------------------------------------------------------

    cdef int merge_next(self) except -1:
        cdef const RunHeader *run = self.open(self.merged)
        cdef size_t index = 0, count = 0
        cdef const Row *row
        cdef Draft draft
        self.reserve(run.count)
        cdef Draft *newer = self.drafts + run.count
        cdef Draft *end = newer + self.draft_count
        memmove(newer, self.drafts, self.draft_count * sizeof(Draft))
        while index < run.count or newer < end:
            row = find_row(run, index) if index < run.count else NULL
            if row != NULL and (newer == end or row.ordinal < newer.ordinal):
                draft = Draft(row.ordinal, row, find_value(row))
                index += 1
            else:
                draft = newer[0]
                index += row != NULL and row.ordinal == draft.ordinal
                newer += 1
            if draft.ordinal < run.floor or is_live(draft.value):
                self.drafts[count] = draft
                count += 1
        if self.merged:
            self.released.append(self.numbers()[self.merged - 1])
        self.draft_count, self.floor = count, run.floor
        self.merged += 1
        return 0

    cpdef merge_all(self):
        """Merge all runs into the drafts, which are then exactly the dict's items. Returns self."""
        while self.merged <= self.root.run_count:
            self.merge_next()
        return self

    cdef RunHeader plan_run(self) except *:
        cdef RunHeader run = RunHeader(self.floor, self.draft_count, sizeof(RunHeader), 0, 0)
        cdef const Draft *draft
        cdef size_t index
        for index in range(self.draft_count):
            draft = self.drafts + index
            run.rows_end += align(find_value(draft.key) - <const char *>draft.key
                                  + measure_cell(draft.value))
            run.reference_count += draft.value[0] == CELL_REFERENCE
        size_index(&run)
        return run

    cdef void write_run(self, RunHeader *run, RunHeader plan) noexcept:
        cdef size_t index, key_bytes, value_bytes, end, offset = sizeof(RunHeader)
        cdef const Draft *draft
        cdef char *start = <char *>run
        run[0] = plan
        for index in range(run.count):
            draft = self.drafts + index
            key_bytes = find_value(draft.key) - <const char *>draft.key
            value_bytes = measure_cell(draft.value)
            end = offset + align(key_bytes + value_bytes)
            memset(start + end - UNIT, 0, UNIT)
            memcpy(start + offset, draft.key, key_bytes)
            memcpy(start + offset + key_bytes, draft.value, value_bytes)
            (<Row *>(start + offset)).ordinal = draft.ordinal
            find_offsets(run)[index] = offset // UNIT
            offset = end
        fill_index(run)

    cdef bytes write_root(self, RunHeader plan, int64_t new_run):
        cdef size_t kept = self.root.run_count + 1 - self.merged, count = kept + (new_run != 0)
        data = PyBytes_FromStringAndSize(NULL, sizeof(RootHeader) + 8 * count + measure_run(&plan))
        cdef RootHeader *root = <RootHeader *>PyBytes_AS_STRING(data)
        cdef int64_t *numbers = <int64_t *>(root + 1)
        root[0] = RootHeader(self.length, self.next_ordinal, count, 0, self.has_other_keys)
        numbers[0] = new_run
        memcpy(numbers + count - kept, self.numbers() + self.merged - 1, 8 * kept)
        self.write_run(<RunHeader *>(numbers + count), plan)
        return data

    def encode_alone(self, size_t root_bytes):
        """Return the next root, or None if the change or the garbage involves other objects."""
        if not self.length:
            self.clear()
        elif not self.merged:
            self.merge_next()
        if (self.created or self.released or self.root.garbage_count
                or self.draft_count * sizeof(Row) > root_bytes):
            return None
        cdef RunHeader plan = self.plan_run()
        return self.write_root(plan, 0) if fits_root(plan, root_bytes) else None

    def encode(self, size_t root_bytes, size_t growth, int64_t number):
        """Return the next root, after `encode_alone`. A new run is `created[number]`.

        That run includes each older one that is at most `growth` times as large. With a `growth`
        of 0, it includes only as many as the limit on runs requires.
        """
        cdef RunHeader plan = self.plan_run()
        cdef size_t age, rows = plan.count
        if not fits_root(plan, root_bytes):
            for age in range(self.merged, self.root.run_count + 1):
                rows += self.open(age).count
            while self.merged <= self.root.run_count and (
                self.open(self.merged).rows_end <= growth * plan.rows_end
                or (growth and rows > 2 * self.length)
                or self.root.run_count + 2 - self.merged >= RUNS_MAX
            ):
                self.merge_next()
                plan = self.plan_run()
        if fits_root(plan, root_bytes):
            return self.write_root(plan, 0)
        self.created[number] = data = PyBytes_FromStringAndSize(NULL, measure_run(&plan))
        self.write_run(<RunHeader *>PyBytes_AS_STRING(data), plan)
        return self.write_root(RunHeader(self.next_ordinal, 0, sizeof(RunHeader), 1, 0), number)


def encode_empty_root():
    """Return the root of a new dict."""
    cdef RunHeader run = RunHeader(0, 0, sizeof(RunHeader), 1, 0)
    return bytes(sizeof(RootHeader)) + (<char *>&run)[:sizeof(run)] + bytes(sizeof(uint32_t))


def replace_garbage(bytes data not None, list garbage not None):
    """Return a root that differs only in its garbage."""
    cdef const RootHeader *old = <const RootHeader *>PyBytes_AS_STRING(data)
    cdef size_t index, start = sizeof(RootHeader) + 8 * old.run_count, count = len(garbage)
    cdef size_t end = start + 8 * old.garbage_count
    result = PyBytes_FromStringAndSize(NULL, start + 8 * count + len(data) - end)
    cdef char *target = PyBytes_AS_STRING(result)
    memcpy(target, old, start)
    (<RootHeader *>target).garbage_count = count
    for index in range(count):
        (<int64_t *>(target + start))[index] = garbage[index]
    memcpy(target + start + 8 * count, <const char *>old + end, len(data) - end)
    return result


def look_up(RegionReader region not None, number, key, address_of, default, bint loads):
    """Return the entry of one key of the dict `number`, or None unless `loads`, or the default."""
    cdef CellWriter writer = CellWriter.__new__(CellWriter)
    start_row(writer, region, key if is_own_address(key) else address_of(key))
    cdef Snapshot snapshot = Snapshot.__new__(Snapshot, region, region.item(number), None)
    cdef const Row *row = snapshot.find(<const Row *>writer.start)
    if row == NULL:
        return default
    return snapshot.load_entry(find_value(row)) if loads else None
