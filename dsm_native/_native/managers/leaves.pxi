# The leaves of a list of `mp.Manager`. A leaf is a sequence of cells.


cdef const char *find_cell(bytes leaf, Py_ssize_t index) except NULL:
    cdef const char *cell = leaf
    cdef const char *end = cell + len(leaf)
    if index < 0:
        while cell < end:
            cell += measure_cell(cell)
            index += 1
        cell = leaf
    while index and cell < end:
        cell += measure_cell(cell)
        index -= 1
    if cell >= end:
        raise IndexError("leaf index out of range")
    return cell


def encode_leaves(list entries not None, size_t count_max, size_t bytes_max):
    """Divide entries evenly into leaves within about these limits. Returns leaves and counts."""
    cdef CellWriter writer = CellWriter.__new__(CellWriter)
    writer.reserve(9 * len(entries) + 1)
    for entry in entries:
        writer.add(entry)
    return divide_cells(writer, len(entries), count_max, bytes_max)


cdef tuple divide_cells(CellWriter writer, size_t total, size_t count_max, size_t bytes_max):
    cdef size_t start = 0, end = 0, count = 0
    leaves, counts = [], []
    if total > count_max:
        count_max = total // ((total - 1) // count_max + 1) + 1
    if writer.size > bytes_max:
        bytes_max = writer.size // ((writer.size - 1) // bytes_max + 1) + 1
    while end < writer.size:
        end += measure_cell(writer.start + end)
        count += 1
        if count == count_max or end - start >= bytes_max or end == writer.size:
            leaves.append(PyBytes_FromStringAndSize(writer.start + start, end - start))
            counts.append(count)
            start, count = end, 0
    return leaves, counts


def decode_leaves(list leaves not None, list numbers not None, bint only_references=False):
    """Return the entries of the leaves. A leaf with a negative number is read backward."""
    cdef const char *cell
    cdef const char *end
    cdef bytes leaf
    cdef list entries = [], part
    for leaf, number in zip(leaves, numbers):
        part = [] if number < 0 else entries
        cell = leaf
        end = cell + len(leaf)
        while cell < end:
            if not only_references or cell[0] == CELL_REFERENCE:
                part.append(decode_cell(cell))
            cell += measure_cell(cell)
        if part is not entries:
            part.reverse()
            entries += part
    return entries


def read_entry(bytes leaf not None, Py_ssize_t index):
    """Return one entry of a leaf. A negative index counts from the end."""
    return decode_cell(find_cell(leaf, index))


def replace_entry(bytes leaf not None, Py_ssize_t index, entry):
    """Return the entry at the index, and a leaf that has `entry` instead."""
    cdef CellWriter writer = CellWriter.__new__(CellWriter)
    cdef const char *cell = find_cell(leaf, index)
    cdef size_t start = cell - <const char *>leaf
    writer.add(entry)
    parts = leaf[:start], writer.start[:writer.size], leaf[start + measure_cell(cell):]
    return decode_cell(cell), b"".join(parts)


cdef CellWriter index_cells(list leaves, list numbers):
    # Returns an array of pointers to the cells, in the order of the list.
    cdef CellWriter index = CellWriter.__new__(CellWriter)
    cdef const char *cell
    cdef const char *end
    cdef const char **cells
    cdef Py_ssize_t low, high
    cdef bytes leaf
    for leaf, number in zip(leaves, numbers):
        cell, low = leaf, index.size // sizeof(char *)
        end = cell + len(leaf)
        while cell < end:
            (<const char **>index.extend(sizeof(char *)))[0] = cell
            cell += measure_cell(cell)
        if number < 0:
            cells, high = <const char **>index.start, index.size // sizeof(char *) - 1
            while low < high:
                cells[low], cells[high] = cells[high], cells[low]
                low, high = low + 1, high - 1
    return index


def remove_cells(list leaves not None, list numbers not None, positions, size_t count_max,
                 size_t bytes_max):
    """Remove the entries at an ascending range of positions, without decoding any.

    Returns new leaves and their counts as `encode_leaves` does, and the removed references.
    """
    cdef CellWriter index = index_cells(leaves, numbers), writer = CellWriter.__new__(CellWriter)
    cdef size_t at, size, total = 0
    cdef size_t position = positions.start, stop = positions.stop, step = positions.step
    cdef const char *cell
    cdef list references = []
    writer.reserve(sum(map(len, leaves)) + 1)
    for at in range(index.size // sizeof(char *)):
        cell = (<const char **>index.start)[at]
        if at == position and at < stop:
            position += step
            if cell[0] == CELL_REFERENCE:
                references.append(read_word(cell))
        else:
            size = measure_cell(cell)
            memcpy(writer.extend(size), cell, size)
            total += 1
    return *divide_cells(writer, total, count_max, bytes_max), references
