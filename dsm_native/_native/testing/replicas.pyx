# cython: language_level=3, binding=False, autotestdict=False
"""Conflict resolution, quorums and anti-entropy: bindings of csrc/testing and csrc/proto.

Each object is for one thread at a time. A version is a tuple (stamp, node, checksum, handle),
and an item is a tuple (key_hash, key_check, version). All integers are unsigned and have 64
bits, except the node, which has 32.
"""

import collections
import enum

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from libc.string cimport memcpy

from dsm_native.exceptions import UsageError

cdef extern from "Python.h":
    object PyNumber_Index(object number)  # rejects floats instead of truncating them

Version = collections.namedtuple("Version", "stamp node checksum handle", defaults=(0,))
Item = collections.namedtuple("Item", "key_hash key_check version")
Move = collections.namedtuple("Move", "item source targets")


class Policy(enum.IntEnum):
    """The rule that selects the winner among concurrent versions."""

    LAST_WRITE_WINS = DSM_CONFLICT_LAST_WRITE_WINS
    FIRST_WRITE_WINS = DSM_CONFLICT_FIRST_WRITE_WINS
    CUSTOM = DSM_CONFLICT_CUSTOM


class VoteResult(enum.IntEnum):
    """The current result of a vote."""

    PENDING = DSM_VOTE_PENDING
    LOST = DSM_VOTE_LOST
    WON = DSM_VOTE_WON


cdef void *zeroed(size_t count, size_t size) except NULL:
    cdef void *memory = PyMem_Calloc(count + 1, size)
    if memory is NULL:
        raise MemoryError(f"no memory for {count} entries of {size} bytes")
    return memory


cdef int write_version(dsm_conflict_version *into, object version) except -1:
    stamp, node, checksum, handle = version
    into.stamp, into.node = PyNumber_Index(stamp), PyNumber_Index(node)
    into.checksum, into.handle = PyNumber_Index(checksum), PyNumber_Index(handle)
    return 0


cdef object read_version(const dsm_conflict_version *version):
    return Version(version.stamp, version.node, version.checksum, version.handle)


cdef size_t ask_resolver(const dsm_conflict_version *versions, size_t count,
                         void *context) noexcept:
    cdef list call = <list>context
    try:
        return call[0]([read_version(&versions[i]) for i in range(count)])
    except BaseException as error:
        call.append(error)
        return count


def resolve(versions, policy=Policy.LAST_WRITE_WINS, resolver=None):
    """Return the winning version, which does not depend on the order of `versions`.

    With `Policy.CUSTOM`, `resolver` receives the distinct versions in ascending order and returns
    the index of the winner. Its exceptions propagate.
    """
    cdef list call = [resolver], rows = list(versions)
    cdef dsm_conflict_version winner
    cdef size_t i
    if (policy == Policy.CUSTOM) != callable(resolver):
        raise TypeError("resolve() needs a resolver with Policy.CUSTOM, and accepts none otherwise")
    cdef dsm_conflict_version *table = <dsm_conflict_version *>zeroed(len(rows), sizeof(winner))
    try:
        for i, row in enumerate(rows):
            write_version(&table[i], row)
        status = dsm_conflict_resolve(policy, table, len(rows), ask_resolver, <void *>call,
                                      &winner)
    finally:
        PyMem_Free(table)
    if len(call) > 1:
        raise call[1]
    if status != DSM_OK:
        raise UsageError(
            f"cannot resolve {len(rows)} versions: no winner was selected; pass at least one "
            "version, and return a valid index from a resolver")
    return read_version(&winner)


cdef uint64_t set_of(object nodes) except? 0:
    cdef uint64_t bits = 0
    for node in nodes:
        node = PyNumber_Index(node)
        if not 0 <= node < DSM_QUORUM_NODES_MAX:
            raise UsageError(f"a voter must be below {DSM_QUORUM_NODES_MAX}, not {node}")
        bits |= <uint64_t>1 << <int>node
    return bits


@cython.final
cdef class Quorum:
    """A majority of one set of voters, or of two sets during a membership change."""

    cdef list sets  # the nonempty sets of voters, as bit masks

    def __init__(self, incoming, outgoing=()):
        self.sets = [bits for bits in (set_of(incoming), set_of(outgoing)) if bits]

    def reached(self, nodes):
        """Return whether the nodes form a majority of every set."""
        cdef uint64_t present = set_of(nodes)
        return all([dsm_quorum_reached(voters, present) for voters in self.sets])

    def vote(self, yes, no):
        """Return the result of a vote with these answers."""
        cdef uint64_t for_it = set_of(yes), against = set_of(no)
        if for_it & against:
            raise UsageError("cannot count the vote: a node has voted both yes and no")
        results = {VoteResult(dsm_quorum_vote(voters, for_it, against)) for voters in self.sets}
        if VoteResult.LOST in results:
            return VoteResult.LOST
        return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON

    def committed(self, acknowledged):
        """Return the highest index that a majority of every set has acknowledged.

        `acknowledged` maps nodes to indexes. A missing node has acknowledged nothing. Without
        voters the result is None, and every index is committed.
        """
        cdef uint64_t[DSM_QUORUM_NODES_MAX] indexes
        for node in range(DSM_QUORUM_NODES_MAX):
            indexes[node] = PyNumber_Index(acknowledged.get(node, 0))
        return min([dsm_quorum_committed(voters, indexes) for voters in self.sets], default=None)


@cython.final
cdef class DigestTree:
    """Digests of a replica's items, in 16 ** depth buckets by the top bits of the key hash."""

    cdef dsm_digest_tree tree
    cdef uint64_t *words

    def __init__(self, depth=3):
        depth = PyNumber_Index(depth)
        if not 1 <= depth <= DSM_DIGEST_DEPTH_MAX:
            raise UsageError(f"depth must be from 1 to {DSM_DIGEST_DEPTH_MAX}, not {depth}")
        if self.words is not NULL:
            raise TypeError("cannot initialize a DigestTree twice; create a new one")
        self.words = <uint64_t *>zeroed(dsm_digest_tree_words(depth), sizeof(uint64_t))
        dsm_digest_tree_init(&self.tree, self.words, depth)

    def __dealloc__(self):
        PyMem_Free(self.words)

    @property
    def depth(self):
        return self.tree.depth

    @property
    def root(self):
        """The digest of all items. It is equal for replicas with equal contents."""
        return self.words[0]

    def valid(self):
        """Whether every node is the sum of its children."""
        return dsm_digest_tree_valid(&self.tree)

    def bucket(self, key_hash):
        """Return the bucket of a key hash."""
        key_hash = PyNumber_Index(key_hash)
        return dsm_digest_bucket(&self.tree, key_hash)

    def add(self, item):
        """Add a version of a key to the digests."""
        key_hash, key_check, version = item
        key_hash, key_check = PyNumber_Index(key_hash), PyNumber_Index(key_check)
        cdef dsm_conflict_version held
        write_version(&held, version)
        dsm_digest_tree_add(&self.tree, key_hash, dsm_digest_item(key_hash, key_check, &held))

    def remove(self, item):
        """Remove a previously added version of a key from the digests."""
        key_hash, key_check, version = item
        key_hash, key_check = PyNumber_Index(key_hash), PyNumber_Index(key_check)
        cdef dsm_conflict_version held
        write_version(&held, version)
        dsm_digest_tree_remove(&self.tree, key_hash, dsm_digest_item(key_hash, key_check, &held))

    def respond(self, bytes query not None):
        """Answer a query from another replica. Raises ValueError if the query is malformed."""
        cdef dsm_anti_entropy_query asked
        cdef dsm_anti_entropy_answer answer
        if PyBytes_GET_SIZE(query) != sizeof(asked):
            raise UsageError(f"a query must have {sizeof(asked)} bytes, not {len(query)}")
        memcpy(&asked, PyBytes_AS_STRING(query), sizeof(asked))
        if dsm_anti_entropy_respond(&self.tree, &asked, &answer) != DSM_OK:
            raise UsageError(
                f"cannot answer the query: it does not fit a tree of depth {self.tree.depth}")
        return PyBytes_FromStringAndSize(<char *>&answer, sizeof(answer))


@cython.final
cdef class Exchange:
    """Finds the buckets in which another replica differs from a tree, with bounded messages.

    Send the result of `next_query` until it is answered. The exchange is complete when that result
    is None.
    """

    cdef DigestTree tree
    cdef dsm_anti_entropy *state

    def __init__(self, DigestTree tree not None, first_round=0):
        first_round = PyNumber_Index(first_round)
        if self.state is not NULL:
            raise TypeError("cannot initialize an Exchange twice; create a new one")
        self.tree = tree
        self.state = <dsm_anti_entropy *>zeroed(1, sizeof(dsm_anti_entropy))
        dsm_anti_entropy_start(self.state, &tree.tree, first_round)

    def __dealloc__(self):
        PyMem_Free(self.state)

    def next_query(self):
        """Return the query to send or resend, as bytes, or None if the exchange is complete."""
        cdef const dsm_anti_entropy_query *query = dsm_anti_entropy_next(self.state)
        if query is NULL:
            return None
        return PyBytes_FromStringAndSize(<const char *>query, sizeof(dsm_anti_entropy_query))

    def receive(self, bytes answer not None):
        """Return the buckets that an answer shows to differ. A late or repeated one shows none."""
        cdef dsm_anti_entropy_answer got
        cdef uint32_t[DSM_ANTI_ENTROPY_CHILDREN_MAX] buckets
        cdef uint32_t count = 0
        if PyBytes_GET_SIZE(answer) != sizeof(got):
            raise UsageError(f"an answer must have {sizeof(got)} bytes, not {len(answer)}")
        memcpy(&got, PyBytes_AS_STRING(answer), sizeof(got))
        if dsm_anti_entropy_receive(self.state, &got, buckets, &count) != DSM_OK:
            raise UsageError("cannot use the answer: it does not fit the query")
        return [buckets[i] for i in range(count)]


def repair_set(replicas, policy=Policy.LAST_WRITE_WINS):
    """Return the fewest moves that make the replicas equal, in ascending order of keys.

    `replicas` has one list of items per replica, sorted by (key_hash, key_check). Each move is a
    `Move(item, source, targets)`.
    """
    cdef dsm_diff_list[DSM_DIFF_REPLICAS_MAX] lists
    cdef dsm_diff_set state
    cdef dsm_diff_move move
    cdef dsm_diff_item *table
    cdef size_t place = 0
    rows = [list(items) for items in replicas]
    if len(rows) > DSM_DIFF_REPLICAS_MAX:
        raise UsageError(
            f"repair_set() takes at most {DSM_DIFF_REPLICAS_MAX} replicas, not {len(rows)}")
    table = <dsm_diff_item *>zeroed(sum(map(len, rows)), sizeof(dsm_diff_item))
    try:
        for i, items in enumerate(rows):
            lists[i].items = &table[place]
            lists[i].count = len(items)
            for key_hash, key_check, version in items:
                table[place].key_hash = PyNumber_Index(key_hash)
                table[place].key_check = PyNumber_Index(key_check)
                write_version(&table[place].version, version)
                place += 1
        if dsm_diff_set_start(&state, lists, len(rows), policy) != DSM_OK:
            raise UsageError(
                "cannot compute the repair set: a list is out of order or holds a key twice, or "
                "the policy is CUSTOM")
        moves = []
        while dsm_diff_set_next(&state, &move):
            item = Item(move.item.key_hash, move.item.key_check, read_version(&move.item.version))
            targets = tuple([i for i in range(len(rows)) if move.targets >> i & 1])
            moves.append(Move(item, move.source, targets))
        return moves
    finally:
        PyMem_Free(table)
