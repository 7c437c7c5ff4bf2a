# Part of frozen.pyx: a stable sort of more pairs of words than fit in memory.
#
# Each full batch is sorted, and appended to a scratch file as a *run*. A tournament tree merges the
# runs, which then share the memory of the batch.

cdef enum:
    DIGIT_BITS = 11
    DIGITS = 2048
    RUN_BUFFER_PAIRS_MIN = 64

cdef struct Pair:
    uint64_t key, value

cdef struct Run:
    Pair *next
    Pair *end  # of the pairs in memory
    uint64_t loaded, limit  # indexes in the file

# The next key of a run. Of two equal keys, that of the earlier run wins.
cdef struct Player:
    uint64_t key, run

cdef uint64_t EXHAUSTED = <uint64_t>1 << 63  # in `Player.run`


cdef Pair *sort_pairs(Pair *pairs, Pair *spare, uint64_t count, unsigned shift) noexcept:
    # A radix sort by the bits from `shift` on. Returns the array that has the result.
    cdef uint32_t places[DIGITS]
    cdef uint32_t total
    cdef uint64_t index, digit, differing = 0
    for index in range(count):
        differing |= pairs[index].key ^ pairs[0].key
    while shift < 64 and differing >> shift:
        memset(places, 0, sizeof(places))
        for index in range(count):
            places[pairs[index].key >> shift & (DIGITS - 1)] += 1
        total = 0
        for digit in range(DIGITS):
            places[digit], total = total, total + places[digit]
        for index in range(count):
            digit = pairs[index].key >> shift & (DIGITS - 1)
            spare[places[digit]] = pairs[index]
            places[digit] += 1
        pairs, spare = spare, pairs
        shift += DIGIT_BITS
    return pairs


cdef inline Player play(Player *loser, Player player) noexcept:
    # Returns the winner. A branch would be mispredicted in half of the matches.
    cdef uint64_t swaps = -(<uint64_t>(loser.key < player.key)
                            | <uint64_t>(loser.key == player.key) & (loser.run < player.run))
    cdef uint64_t key = (loser.key ^ player.key) & swaps, run = (loser.run ^ player.run) & swaps
    loser.key ^= key
    loser.run ^= run
    return Player(player.key ^ key, player.run ^ run)


@cython.final
@cython.internal
cdef class Sorter:
    """Takes all pairs with `add`. After `rewind`, `head` is the first of `left` pairs."""

    cdef object file
    cdef Scratch batch, state
    cdef uint64_t batch_pairs, buffer_pairs, stored, left, run_count, winner
    cdef unsigned ignored_bits  # the low bits of a key
    cdef Pair head
    cdef Run *runs
    cdef Player *losers

    def __init__(self, neighbor, unsigned ignored_bits):
        self.file, self.ignored_bits = neighbor.create_scratch(), ignored_bits
        self.batch, self.batch_pairs = Scratch(), neighbor.batch_bytes // (2 * sizeof(Pair))

    cdef inline int add(self, uint64_t key, uint64_t value) except -1:
        cdef Pair pair = Pair(key, value)
        self.batch.append(&pair, sizeof(Pair))
        return self.store_run() if self.batch.used == self.batch_pairs * sizeof(Pair) else 0

    cdef int store_run(self) except -1:
        cdef uint64_t size = self.batch.used, count = size // sizeof(Pair)
        cdef Pair *spare = <Pair *>self.batch.reserve(size)
        cdef Pair *pairs = sort_pairs(<Pair *>self.batch.base, spare, count, self.ignored_bits)
        transfer(self.file.write, pairs, size, self.stored * sizeof(Pair))
        self.stored, self.run_count, self.batch.used = self.stored + count, self.run_count + 1, 0
        return 0

    cdef int rewind(self) except -1:
        cdef uint64_t run, first
        if self.batch.used:
            self.store_run()
        self.left = self.stored
        if self.left == 0:
            return 0
        self.file.disable_read_ahead()  # that of all runs together may not fit the page cache
        self.buffer_pairs = max(min(2 * self.batch_pairs, self.stored) // self.run_count,
                                <uint64_t>RUN_BUFFER_PAIRS_MIN)
        self.batch.reserve(self.run_count * self.buffer_pairs * sizeof(Pair))
        self.state = Scratch()
        self.runs = <Run *>self.state.reserve(self.run_count * (sizeof(Run) + sizeof(Player)))
        self.losers = <Player *>(self.runs + self.run_count)
        for run in range(self.run_count):
            first = run * self.batch_pairs
            self.runs[run] = Run(NULL, NULL, first, min(first + self.batch_pairs, self.stored))
            self.load_run(run)
        self.set_winner(self.play_subtree(1).run)
        return 0

    cdef int load_run(self, uint64_t index) except -1:
        cdef Run *run = self.runs + index
        cdef uint64_t count = min(self.buffer_pairs, run.limit - run.loaded)
        run.next = <Pair *>self.batch.base + index * self.buffer_pairs
        run.end = run.next + count
        transfer(self.file.read_into, run.next, count * sizeof(Pair), run.loaded * sizeof(Pair))
        run.loaded += count
        return 0

    cdef inline Player get_player(self, uint64_t run) noexcept:
        if self.runs[run].next == self.runs[run].end:
            return Player(<uint64_t>-1, EXHAUSTED)
        return Player(self.runs[run].next.key >> self.ignored_bits, run)

    cdef Player play_subtree(self, uint64_t node) noexcept:
        if node >= self.run_count:
            return self.get_player(node - self.run_count)
        self.losers[node] = self.play_subtree(2 * node)
        return play(self.losers + node, self.play_subtree(2 * node + 1))

    cdef inline void set_winner(self, uint64_t run) noexcept:
        if run != EXHAUSTED:
            self.winner, self.head = run, self.runs[run].next[0]

    cdef inline int advance(self) except -1:
        cdef Run *run = self.runs + self.winner
        cdef uint64_t node = (self.run_count + self.winner) >> 1
        run.next += 1
        if run.next == run.end:
            self.load_run(self.winner)
        prefetch(run.next + 4)
        cdef Player player = self.get_player(self.winner)
        while node:
            player = play(self.losers + node, player)
            node >>= 1
        self.left -= 1
        self.set_winner(player.run)
        return 0
