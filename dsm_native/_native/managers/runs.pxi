# The format of a dict of `mp.Manager`: a log-structured merge tree of immutable runs.
# _managers/owned/table.py stores the runs and commits changes.
#
#   row   Row, the key's address, a cell with the key unless it is its address, the value's cell
#   run   RunHeader, rows by ordinal, their offsets, a hash table of offsets
#   root  RootHeader, the numbers of the stored runs from new to old, the garbage, the newest run
#
# A key gets the next ordinal when it is inserted, so ordinals give the insertion order. A row hides
# the rows with its ordinal in older runs. A removal writes a tombstone, whose value is CELL_ABSENT
# or CELL_GAP. The latter says that no key is left from a given ordinal up to the tombstone's.
#
#   I  a key's state is its last row in the newest run that has one
#   I  older runs have only ordinals below a run's floor, so it needs no tombstone from there on
#
# A call reads large runs in place, and pins them only until it returns. Each batch and snapshot
# belongs to one thread.

from dsm_native._native.core cimport (
    DSM_KEY_KINDS, DSM_OBJECT_ALIGNED, DSM_OK, dsm_call, dsm_call_make, dsm_key, dsm_key_hash,
    dsm_read, dsm_read_begin, dsm_read_pin, dsm_read_value, uint8_t, uint64_t,
)
from dsm_native._native.regions.reader cimport (
    SMALL_BYTES, RegionReader, encode_own_key, region_ready,
)
from dsm_native._native.values.codec cimport decode_key, fill_key
from dsm_native._native.values.view cimport PinnedBuffer
from libc.string cimport memcmp, memmove, memset

cdef extern from *:
    void prefetch "__builtin_prefetch"(const void *address) noexcept

cdef enum:
    UNIT = 8  # rows are aligned to it, and offsets count in it
    SMALL_VALUE_MAX = 128  # characters or bytes of a value that is always in its row
    MEDIUM_VALUE_MAX = 1024  # of a value that may be
    LOOKAHEAD = 8  # rows whose slots are prefetched

cdef struct Row:
    uint64_t ordinal
    uint32_t hash
    uint32_t address_bytes  # the kind of a region key, and its bytes

cdef struct RunHeader:
    uint64_t floor
    uint64_t count
    uint64_t rows_end
    uint64_t slot_count
    uint64_t reference_count

cdef struct RootHeader:
    uint64_t length
    uint64_t next_ordinal
    uint64_t run_count
    uint64_t garbage_count
    uint64_t has_other_keys  # than plain ones (plain_keys.pxi), since the dict was last empty

# A row of a run that is not written yet.
cdef struct Draft:
    uint64_t ordinal
    const Row *key
    const char *value

cdef char TOMBSTONE = CELL_ABSENT


class MissingPartError(Exception):
    """An object that a root refers to was deleted."""


# ---- rows -------------------------------------------------------------------------------------

cdef inline const char *find_key(const Row *row) noexcept:
    return <const char *>(row + 1) + row.address_bytes


cdef inline const char *find_value(const Row *row) noexcept:
    return find_key(row) + measure_cell(find_key(row))


cdef inline bint is_live(const char *value) noexcept:
    return value[0] != CELL_ABSENT and value[0] != CELL_GAP


cdef inline size_t align(size_t size) noexcept:
    return (size + UNIT - 1) & ~<size_t>(UNIT - 1)


cdef inline bint is_own_address(object key) except -1:
    if type(key) is not tuple:
        return type(key) is str or type(key) is int or type(key) is bytes
    for part in <tuple>key:
        if type(part) is not str and type(part) is not int:
            return False
    return True


cdef int start_row(CellWriter writer, RegionReader region, object address) except -1:
    cdef dsm_key key
    cdef unsigned char scratch[8]
    _keep = fill_key(address, scratch, &key)
    cdef uint8_t kind = key.kind & <uint8_t>DSM_KEY_KINDS  # 1, 1.0 and True are one key
    cdef Row *row = <Row *>writer.extend(sizeof(Row) + 1 + key.length)
    region_ready(region)
    row.hash = <uint32_t>dsm_key_hash(region.handle.space, key.bytes, key.length, kind, 0)
    row.address_bytes = 1 + key.length
    (<uint8_t *>(row + 1))[0] = kind
    memcpy(<char *>(row + 1) + 1, key.bytes, key.length)
    return 0


cdef object load_key(const Row *row):
    cdef const unsigned char *address = <const unsigned char *>(row + 1)
    if find_key(row)[0] == CELL_ABSENT:
        return decode_key(address[0], address + 1, row.address_bytes - 1)
    return decode_entry(decode_cell(find_key(row)))


# ---- runs -------------------------------------------------------------------------------------

cdef inline uint32_t *find_offsets(const RunHeader *run) noexcept:
    return <uint32_t *>(<char *>run + run.rows_end)


cdef inline const Row *follow(const RunHeader *run, size_t offset) noexcept:
    return <const Row *>(<const char *>run + offset * UNIT)


cdef inline const Row *find_row(const RunHeader *run, size_t index) noexcept:
    return follow(run, find_offsets(run)[index])


cdef inline size_t measure_run(const RunHeader *run) noexcept:
    return run.rows_end + sizeof(uint32_t) * (run.count + run.slot_count)


cdef inline uint32_t *find_first_slot(const RunHeader *run, const Row *key) noexcept:
    return find_offsets(run) + run.count + (key.hash * run.slot_count >> 32)


cdef inline uint32_t *find_slot(const RunHeader *run, const Row *key) noexcept:
    # Returns the key's slot, or else the empty one that it would take.
    cdef uint32_t *slots = find_offsets(run) + run.count
    cdef uint32_t *slot = find_first_slot(run, key)
    cdef const Row *row
    while slot[0]:
        row = follow(run, slot[0])
        if (row.hash == key.hash and row.address_bytes == key.address_bytes
                and memcmp(row + 1, key + 1, key.address_bytes) == 0):
            break
        slot += 1
        if slot == slots + run.slot_count:
            slot = slots
    return slot


cdef int size_index(RunHeader *run) except -1:
    run.slot_count = 3 * run.count + 1
    if run.slot_count >> 32 or run.rows_end // UNIT >> 32:
        raise OverflowError("cannot grow the managed dict or set beyond 32 GiB; use a region")
    return 0


cdef bint fill_index(RunHeader *run) noexcept:
    # Returns whether a key has several rows.
    cdef size_t index
    cdef uint32_t *slot
    cdef bint has_repeats = False
    memset(find_offsets(run) + run.count, 0, sizeof(uint32_t) * run.slot_count)
    for index in range(run.count):
        if index + LOOKAHEAD < run.count:
            prefetch(find_first_slot(run, find_row(run, index + LOOKAHEAD)))
        slot = find_slot(run, find_row(run, index))
        has_repeats |= slot[0] != 0
        slot[0] = find_offsets(run)[index]
    return has_repeats


cdef const Row *find_row_below(const RunHeader *run, uint64_t ordinal) noexcept:
    cdef size_t low = 0, high = run.count, middle
    while low < high:
        middle = (low + high) // 2
        if find_row(run, middle).ordinal < ordinal:
            low = middle + 1
        else:
            high = middle
    return find_row(run, low - 1) if low else NULL


cdef list collect_references(const RunHeader *run):
    cdef size_t index
    return [read_word(find_value(find_row(run, index)))
            for index in range(run.count if run.reference_count else 0)
            if find_value(find_row(run, index))[0] == CELL_REFERENCE]


cdef object open_object(RegionReader region, object number, const void **data):
    # Finds the bytes of a run or shelf. Returns the object that keeps them valid.
    cdef dsm_key key
    cdef dsm_read found
    cdef unsigned char scratch[8]
    region_ready(region)
    _keep = encode_own_key(region, number, scratch, &key)
    cdef dsm_call call = dsm_call_make(region.handle.space, 0)
    if (dsm_read_begin(&call, &key, &found) == DSM_OK and found.header.flags & DSM_OBJECT_ALIGNED
            and found.header.value_bytes > SMALL_BYTES and dsm_read_pin(&call, &found) == DSM_OK):
        data[0] = dsm_read_value(region.handle.space, &found)
        return PinnedBuffer.of(region.handle.cluster, &found)
    cdef bytes copy = region.look_up(number, None)
    if copy is None:
        raise MissingPartError
    data[0] = PyBytes_AS_STRING(copy)
    return copy


def list_references(RegionReader region not None, number):
    """Return the numbers of the large values in a stored run, including those of hidden rows."""
    cdef const RunHeader *run
    _keep = open_object(region, number, <const void **>&run)
    return collect_references(run)


@cython.final
cdef class Batch:
    """The keys and entries of one call, as a private run. Without entries, it cannot be stored.

    `objects` has the large entries and their shelves by number. Medium entries count as large
    unless `table.has_ample_space(len(keys))`. The batch may change `entries`.
    """

    cdef CellWriter writer
    cdef RunHeader *run
    cdef bint is_indexed, has_repeats, has_other_keys
    cdef dict objects

    def __cinit__(self, RegionReader region not None, list keys not None, list entries, context,
                  table, address_of, new_number):
        cdef CellWriter writer = CellWriter.__new__(CellWriter)
        cdef size_t index, offset = sizeof(RunHeader), count = len(keys)
        cdef Py_ssize_t value_max = SMALL_VALUE_MAX
        cdef const char *value
        self.writer, self.objects = writer, {}
        if entries is not None:
            if len(entries) != count:
                raise RuntimeError("dictionary changed size during iteration")
            others = [key for key in keys if not is_own_address(key)]
            encoded_keys = iter(encode_entries(others, context)) if others else None
            if has_medium_entry(entries) and table.has_ample_space(count):
                value_max = MEDIUM_VALUE_MAX
            if count >= SHELVED_COUNT_MIN:
                self.objects = table.build_shelves(entries, MEDIUM_VALUE_MAX)
        writer.reserve(56 * count + 256)
        writer.extend(sizeof(RunHeader))
        for index in range(count):
            key = keys[index]
            is_own = is_own_address(key)
            is_plain = is_own or is_plain_key(key, 0)
            self.has_other_keys |= not is_plain
            start_row(writer, region, key if is_plain else address_of(key))
            if is_own or entries is None:
                writer.extend(1)[0] = CELL_ABSENT
            else:
                writer.add(next(encoded_keys))
            entry = None if entries is None else entries[index]
            if not fits_row(entry, value_max):
                number = new_number()
                self.objects[number] = entry
                entry = number
            writer.add(entry)
            writer.extend(align(writer.size) - writer.size)
        cdef RunHeader header = RunHeader(0, count, writer.size, 0, 0)
        size_index(&header)
        writer.extend(measure_run(&header) - writer.size)
        self.run = <RunHeader *>writer.start
        self.run[0] = header
        for index in range(count):
            find_offsets(self.run)[index] = offset // UNIT
            value = find_value(<const Row *>(writer.start + offset))
            offset = align(value + measure_cell(value) - writer.start)

    cdef void build_index(self) noexcept:
        if not self.is_indexed:
            self.is_indexed, self.has_repeats = True, fill_index(self.run)


cdef inline bint fits_row(object entry, Py_ssize_t value_max) except -1:
    if type(entry) is str or type(entry) is bytes:
        return len(entry) <= value_max
    return is_scalar(entry)


cdef bint has_medium_entry(list entries) except -1:
    for entry in entries:
        if not fits_row(entry, SMALL_VALUE_MAX) and fits_row(entry, MEDIUM_VALUE_MAX):
            return True
    return False
