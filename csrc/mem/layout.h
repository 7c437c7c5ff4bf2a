/* The segment format. csrc/segment-format.md presents it as tables.
 *
 * A cluster has one control segment (identity, participants, regions, routes, locks, intents, pins)
 * and one segment per node (the head of a copy of each stripe, the page map, the pages). The
 * offsets of areas are computed from the configuration alone, so corrupt data cannot move an area.
 * Integers are little-endian and have a fixed width. Pointers are never stored.
 *
 *   I  the configuration is written once, before any other process can attach, and has a checksum
 *   I  words that control the engine, such as routes, counts and heads, are sealed (base/word.h)
 *   I  locks exist only in the control segment, and are never moved, reused or unmapped (I-4)
 */
#ifndef DSM_MEM_LAYOUT_H
#define DSM_MEM_LAYOUT_H

#include <stddef.h>
#include <stdint.h>

#include "../base/atomic.h"
#include "../base/limits.h"
#include "../base/word.h"
#include "../os/os.h"

#define DSM_CONTROL_MAGIC 0x4C5254434D534400ull  /* "\0DSMCTRL" */
#define DSM_NODE_MAGIC 0x45444F4E4D534400ull     /* "\0DSMNODE" */
#define DSM_CREATING_MAGIC 0x454B414D4D534400ull /* "\0DSMMAKE": any segment under construction */
#define DSM_LAYOUT_VERSION 16u
#define DSM_BIN_COUNT 112u  /* free-run size bins: four per power of two of pages */
#define DSM_INLINE_SLOTS 6u /* slots that fit in the first cache line of a stripe copy */
#define DSM_FIT_COUNT 10u   /* lists of slabs, by their longest free run (stripe/slab_geometry.h) */
#define DSM_RETIRE_MAX 3u   /* page runs that one operation can release */

/* Failure detection and recovery settings, shared by all processes (node/liveness.h). */
typedef struct dsm_detection_shm {
  uint32_t heartbeat_ms; /* interval between heartbeats, and between liveness checks */
  uint32_t suspect_ms;   /* a node is suspected after this long without a heartbeat */
  uint32_t timeout_ms;   /* a node is killed as hung after this long without a heartbeat */
  uint32_t recovery;     /* dsm_on_node_death */
  uint32_t faults;       /* 1: faults may be injected */
  uint32_t accrual;      /* 1: phi accrual may suspect a node earlier */
  uint32_t phi_suspect_milli, phi_dead_milli; /* phi accrual thresholds, in thousandths */
  uint32_t pause_ms; /* delay beyond the mean interval that phi accrual tolerates */
} dsm_detection_shm;

typedef enum dsm_on_node_death {
  DSM_ON_DEATH_TAKEOVER = 1, /* the next incarnation reuses and repairs the segment */
  DSM_ON_DEATH_REBUILD = 2,  /* the segment is treated as lost */
  DSM_ON_DEATH_NOTHING = 3,  /* the death is only reported */
} dsm_on_node_death;

/* How much address space the control segment's tables reserve (node/fitting.h). */
typedef enum dsm_tables {
  DSM_TABLES_FULL = 0,
  DSM_TABLES_FEWER_SENDERS = 1, /* only the first DSM_CLIENTS_BACKED clients have mailboxes */
  DSM_TABLES_COMPACT = 2,       /* there are also fewer pins, regions and named objects */
  DSM_TABLES_SMALLEST = 3,      /* still fewer clients have mailboxes */
} dsm_tables;

typedef struct dsm_config_shm {
  uint64_t cluster_id;         /* random; repeated in every segment of the cluster */
  uint64_t hash_seed;          /* random, so that keys cannot be chosen to collide */
  uint64_t pid_namespace;      /* the PID namespace of all recorded pids */
  uint64_t created_ns;         /* CLOCK_REALTIME */
  uint64_t node_segment_bytes; /* reserved size of each node's segment */
  uint32_t node_count;
  uint32_t stripe_count;    /* power of two */
  uint8_t replicas;         /* replication factor */
  uint8_t tables;           /* dsm_tables */
  uint16_t worker_max;      /* worker ids; 0: DSM_NODES_MAX. All ids above that are in use */
  uint32_t scrub_kib_per_s; /* rate limit of each node's scrubber; 0 disables it */
  char name[DSM_CLUSTER_NAME_BYTES];
  dsm_detection_shm detection;
  uint32_t virtual_nodes; /* points on the hash ring per unit of a node's weight */
} dsm_config_shm;

/* The values are nonzero and far apart, so a bit flip or a zeroed word is never a valid state. */
typedef enum dsm_cluster_state {
  DSM_STATE_STARTING = 0x1E95D3A6,
  DSM_STATE_RUNNING = 0x6B38A54D,
  DSM_STATE_STOPPING = 0x74C70E9B, /* a stop was requested, and the nodes are exiting */
} dsm_cluster_state;
#define DSM_DETACHED 0x58E1934Du /* the cluster outlives its owner */
#define DSM_OWNED 0x2D947CB2u    /* the cluster depends on its owner */

/* A lock and its holder. `owner` serves error messages and the service thread. Safety never depends
 * on it. */
typedef struct dsm_lock_shm {
  dsm_os_mutex_shm mutex;
  dsm_atomic_u32 owner;       /* participant + 1 of the latest holder; 0 before the first */
  dsm_atomic_u32 quarantined; /* 1: a repair failed, and access to the data is refused */
  dsm_atomic_u32 repairs;     /* times that a dead owner's work was completed or undone */
  dsm_atomic_u32 pending;     /* DSM_PENDING_* bits: work that the next holder must do first */
} dsm_lock_shm;
_Static_assert(sizeof(dsm_lock_shm) == 64, "one lock, one cache line");

#define DSM_PENDING_REPAIR 1u  /* an owner died, and its work may be unfinished */
#define DSM_PENDING_RELEASE 2u /* a stripe copy may hold reserved or retired runs */
/* A transaction's pending extents in this stripe could not be freed yet. */
#define DSM_PENDING_EXTENTS 4u
#define DSM_PENDING_NOTIFY 8u /* a thread waits for a change; set without the lock */
/* The stripe needs repair or is being repaired, so a miss cannot be trusted. */
#define DSM_PENDING_CORRUPTION 16u
#define DSM_PENDING_LOST 32u  /* the stripe may have lost keys; see its word in `losses` */
#define DSM_PENDING_MOVER 64u /* a mover waits for the lock; set without the lock */

typedef struct dsm_control_shm {
  uint64_t magic;
  uint32_t layout_version, word_bytes;
  dsm_config_shm config;
  uint64_t config_check;
  dsm_atomic_u32 state, detached; /* dsm_cluster_state; DSM_DETACHED or DSM_OWNED */
  dsm_atomic_u64 epoch;
  dsm_atomic_u64 region_count;      /* sealed: records below this are in use and must be valid */
  dsm_atomic_u32 participants_high; /* slots above this index were never used */
  uint32_t reserved;
  dsm_atomic_u64 sync_count; /* sealed: like region_count, for synchronization records */
  dsm_atomic_u64 snapshot;   /* 0, or the sealed number of the running checkpoint */
  dsm_atomic_u64 linger;     /* sealed: ms that an unused cluster stays (lifetime.h) */
  dsm_atomic_u64 ends;       /* sealed: scheduled end in ms since boot; 0 if none is known */
  dsm_atomic_u64 schedule;   /* ms between the checkpoints of a stored schedule; 0 without one */
  /* The cache line that writers of replicated regions use (replica/). */
  _Alignas(64) dsm_atomic_u64 clock; /* the latest timestamp (clock.h) */
  dsm_atomic_u32 followers;          /* nonzero: a follower may be asleep (wake.h) */
  dsm_atomic_u32 linked;             /* 1: an emulated link was configured (link.h) */
  dsm_atomic_u64 sync_block_hint;    /* sealed: start of the search for a free queue block */
  dsm_atomic_u64 sync_naming;        /* sealed: 1 + the record that is being named, or 0 */
  dsm_atomic_u64 sync_hand;          /* sealed: start of the search for an unused record */
  dsm_atomic_u64 cache_pages;        /* 0, or sealed: pages taken from the cache pool */
  dsm_atomic_u64 cache_first; /* 0, or sealed: the newest cache's record (cache_directory.h) */
  _Alignas(64) dsm_lock_shm registry; /* protects participants, regions and record creation */
  dsm_os_semaphore_shm follower_semaphore, applier_semaphore; /* replica/wake.h */
  dsm_atomic_u64 next_user, next_group; /* 0, or sealed: the requested ids (user.h) */
  dsm_atomic_u64 sync_heap_window;      /* 0, or sealed: free pages (sync/sync_heap.h) */
  uint64_t unused[2];
  dsm_atomic_u64 has_reserve;             /* nonzero: the arenas have a reserve (arena.h) */
  dsm_atomic_u64 dead_holders;            /* processes that died with locks (dead_holders.h) */
  dsm_atomic_u32 recent_dead_holders[32]; /* their latest pids, indexed by the low bits */
  dsm_atomic_u64 dead_holders_max;        /* deaths that locks remember, or 0 for all */
  /* Hints, for which every value is valid. */
  _Alignas(64)
      dsm_atomic_u32 releases_deferred;        /* nonzero: an unlocked stripe may hold freed runs */
  dsm_atomic_u32 decay_started[DSM_NODES_MAX]; /* each arena's period, in ms (object/decay.h) */
  _Alignas(64) dsm_atomic_u64 returning;       /* a bit per arena (arena_return.c) */
  dsm_atomic_u32 recycling;                    /* DSM_RECYCLING_* bits (recycling.h) */
  dsm_atomic_u32 pin_copies;                   /* incremented by each dsm_pin_copy */
  dsm_atomic_u64 saved_at;     /* Unix time of the last scheduled checkpoint, in ms */
  dsm_atomic_u64 saved_visits; /* see dsm_native/_native/lifetime/header.py */
} dsm_control_shm;
_Static_assert(sizeof(dsm_control_shm) <= DSM_PAGE_BYTES, "the control header fits its page");

typedef enum dsm_participant_kind {
  DSM_PARTICIPANT_FREE = 0,
  DSM_PARTICIPANT_OWNER = 1,
  DSM_PARTICIPANT_NODE = 2,
  DSM_PARTICIPANT_CLIENT = 3,
  DSM_PARTICIPANT_FORKING = 4, /* holds the pins of a child that is being forked */
  DSM_PARTICIPANT_DEAD = 5,    /* an owner or node whose death has been processed */
} dsm_participant_kind;

#define DSM_AWAITS_MAX 13u /* waits of further threads are not recorded */

typedef struct dsm_participant_shm {
  dsm_atomic_u32 kind;
  dsm_atomic_u32 incarnation; /* incremented each time the slot is taken */
  dsm_atomic_u32 pid;
  dsm_atomic_u32 node; /* node id, for kind NODE */
  dsm_atomic_u64 start_ticks;
  dsm_atomic_u64 heartbeat_ns; /* CLOCK_MONOTONIC of the service thread's latest round */
  dsm_atomic_u32 pins_high;    /* pins above this index were never used */
  dsm_atomic_u32 ready;
  dsm_atomic_u32 beating; /* 1: its service thread has started; an owner is not checked earlier */
  /* dsm_finding (node/event.h) that caused its kill; 0: not killed by us. */
  dsm_atomic_u32 killed_why;
  dsm_atomic_u64 killed_ns;  /* CLOCK_MONOTONIC when a participant decided to kill it */
  dsm_atomic_u64 died_ns;    /* when the death of the last ready incarnation was detected */
  dsm_atomic_u32 repaired;   /* locks whose work was completed or undone after its death */
  dsm_atomic_u32 threads[2]; /* ids of the service threads that exit with it, or 0 */
  /* For monitoring: per sleeping thread, 1 + the index of the primitive that it waits for. */
  dsm_atomic_u32 awaits[DSM_AWAITS_MAX];
} dsm_participant_shm;
_Static_assert(DSM_PARTICIPANTS_MAX == 1 + DSM_WORKERS_MAX + DSM_CLIENTS_MAX + DSM_OBSERVERS_MAX,
               "a slot for every process");
_Static_assert(sizeof(dsm_participant_shm) == 128, "participants do not share lines");
_Static_assert(offsetof(dsm_participant_shm, died_ns) == 56, "judging takes the first line alone");

typedef struct dsm_region_shm {
  uint64_t check; /* checksum of all following fields */
  uint32_t replicas;
  uint32_t allow_pickle;
  uint32_t name_bytes;
  char name[DSM_REGION_NAME_BYTES];
  /* Settings of a replicated region (replica/group.h). They are all zero for a strong region. */
  uint8_t level, replica_count, conflict, chooser_bytes;
  uint8_t replica_nodes[DSM_GROUP_SIZE_MAX];
  uint8_t protocol; /* dsm_protocol_id (replica/group.h): the consensus protocol */
  uint8_t learners; /* number of non-voting replicas, which come last */
  uint8_t reserved_byte;
  char chooser[DSM_CHOOSER_BYTES]; /* "module:name" of the sibling chooser or the protocol */
  uint8_t reserved[32];
} dsm_region_shm;
_Static_assert(sizeof(dsm_region_shm) == 256, "one region record");

/* An emulated link in one direction (replica/link.h). All zeros means an unimpaired link. */
typedef struct dsm_link_shm {
  dsm_atomic_u64 times; /* cut 1 | jitter in us 30 | delay in us 30 */
  dsm_atomic_u64 rates; /* repeated 16 | lost 16 | KiB per second 32 */
  dsm_atomic_u64 busy_ns;
  uint64_t reserved;
} dsm_link_shm;

typedef enum dsm_sync_kind {
  DSM_SYNC_LOCK = 1,
  DSM_SYNC_SEMAPHORE = 2,
  DSM_SYNC_BARRIER = 3,
  DSM_SYNC_EVENT = 4,
  DSM_SYNC_CONDITION = 5,
  DSM_SYNC_QUEUE = 6,
  DSM_SYNC_COUNTER = 7,
  DSM_SYNC_ATOMIC = 8,
  DSM_SYNC_REPLICA = 9, /* state of one replica of a replicated region */
} dsm_sync_kind;

#define DSM_SYNC_SETTINGS 6u
#define DSM_SYNC_WORDS 6u

#define DSM_SYNC_OPENERS 6u
#define DSM_SYNC_MORE_OPENERS 24u /* words per record in `sync_openers`; 0 is an empty word */
#define DSM_SYNC_OPENERS_INLINE (DSM_SYNC_OPENERS * 44u) /* slots with a bit in the record itself */
_Static_assert((DSM_SYNC_OPENERS + DSM_SYNC_MORE_OPENERS) * 44 >= DSM_PARTICIPANTS_MAX,
               "a bit for every participant");

/* A synchronization primitive (sync/sync.h). The fields before `rare_words` are written when the
 * record is named. */
typedef struct dsm_sync_shm {
  uint64_t check; /* checksum of the other fields before `rare_words` */
  uint32_t kind;  /* dsm_sync_kind */
  uint32_t name_bytes;
  uint64_t settings[DSM_SYNC_SETTINGS];
  uint64_t heap_offset; /* its part of the heap; unused if heap_bytes is 0 */
  uint64_t heap_bytes;
  char name[DSM_SYNC_NAME_BYTES];
  uint8_t reserved[16];
  dsm_atomic_u64 rare_words[3]; /* sealed: state that most changes only read */
  dsm_atomic_u64 limit;         /* sealed (sync/sync_limit.h) */
  dsm_lock_shm lock;            /* held for the stores of one change */
  dsm_atomic_u64 words[DSM_SYNC_WORDS];
  dsm_atomic_u32 sleep[2];        /* futex words for waiters */
  dsm_atomic_u64 heap_first_page; /* sealed: with heap_pages, the extent that it owns */
  dsm_atomic_u64 far_words[8];    /* a separate cache line for the other side's writes */
  dsm_atomic_u64 link;            /* sealed: released 1 | 1 + next record of the hash chain */
  dsm_atomic_u64 openers[DSM_SYNC_OPENERS]; /* sealed: a bit per participant, 44 to a word */
  dsm_atomic_u64 heap_pages;                /* sealed */
} dsm_sync_shm;
_Static_assert(sizeof(dsm_sync_shm) == 448, "seven cache lines");
_Static_assert(offsetof(dsm_sync_shm, lock) == 192, "rarely written fields have their own lines");
_Static_assert(offsetof(dsm_sync_shm, words) == 256, "the words begin a line");
_Static_assert(offsetof(dsm_sync_shm, far_words) == 320, "the far words begin a line");

typedef struct dsm_intent_entry_shm {
  dsm_atomic_u64 locator;
  dsm_atomic_u64 value;
} dsm_intent_entry_shm;

typedef struct dsm_intent_shm {
  dsm_atomic_u64 armed;    /* 0, or the checksum of all following fields */
  dsm_atomic_u64 count;    /* entries in use */
  dsm_atomic_u64 decision; /* 0, or the locator of the word that commits this intent */
  dsm_atomic_u64 decided;  /* the entries are applied only if that word has this value */
  dsm_intent_entry_shm entries[DSM_INTENT_ENTRIES_MAX];
} dsm_intent_shm;
_Static_assert(sizeof(dsm_intent_shm) == 1536, "one intent");

/* A decision record, through which transactions commit (mem/decision.h). The committing process
 * holds the lock. The armed intents of its stripes refer to `decision`. */
typedef struct dsm_decision_shm {
  dsm_lock_shm lock;
  dsm_atomic_u64 decision;      /* sealed: number of the latest committed transaction */
  dsm_atomic_u64 number;        /* sealed: number of the latest started transaction */
  dsm_atomic_u64 pending_count; /* sealed: pending extents below this may be in use */
  dsm_atomic_u64 backed; /* sealed: pending extents below this, and their entries, are backed */
  uint64_t reserved[4];
} dsm_decision_shm;
_Static_assert(sizeof(dsm_decision_shm) == 128, "decisions do not share lines");

/* An extent that a transaction has allocated but not yet published, or unlinked but not yet freed.
 * It is protected by the lock of the stripe in `place`. */
typedef struct dsm_pending_extent_shm {
  dsm_atomic_u64 extent; /* 0: none; else sealed: 1 << 42 | page, or units << 36 | unit offset */
  dsm_atomic_u64 place;  /* sealed: stripe << 8 | node; constant while extent is not 0 */
} dsm_pending_extent_shm;
_Static_assert(sizeof(dsm_pending_extent_shm) == 16, "one hold");

#define DSM_PENDING_EXTENT_ENTRIES 8u /* log entries per pending extent; at most 7 are used */

/* The head of one stripe at one node. All words except the inline slots are sealed. The stripe's
 * lock protects them, but readers load `table`, the slots and `gen` without it. A reader touches
 * only the first cache line. A small change also needs the second. */
typedef struct dsm_stripe_copy_shm {
  dsm_atomic_u64 table; /* unit offset << 6 | capacity index; 0: no table yet */
  dsm_atomic_u64 inline_slots[DSM_INLINE_SLOTS]; /* the slots of the smallest table */
  dsm_atomic_u64 gen;   /* generation: incremented by each change; the latest write's version */
  dsm_atomic_u64 used;  /* live slots << 22 | slots that are not empty */
  dsm_atomic_u64 spare; /* an empty slab retained for reuse; 0: none */
  dsm_atomic_u64 partial[DSM_FIT_COUNT]; /* first slab of each list; 0: none */
  dsm_atomic_u64 reserved;               /* page run from the arena, not yet published; 0: none */
  dsm_atomic_u64 retire[DSM_RETIRE_MAX]; /* page runs to return to the arena */
} dsm_stripe_copy_shm;
_Static_assert(sizeof(dsm_stripe_copy_shm) == 192, "three cache lines; the first serves readers");
_Static_assert(offsetof(dsm_stripe_copy_shm, gen) == 56, "a reader needs one line");
_Static_assert(offsetof(dsm_stripe_copy_shm, partial) == 80, "a small change needs two");

/* With many nodes, each stores few stripes. The copies of a node's initial stripes are then packed
 * after the ordinary ones, which get memory only when they are needed (stripe/packing.h). */
#define DSM_PACKED_NODES_MIN 17u
#define DSM_PACKED_STRIPES_MAX 1024u
#define DSM_SPARSE_MAGIC 0x535250534D534400ull /* "\0DSMSPRS" */

typedef struct dsm_packed_copies_shm {
  _Alignas(64) dsm_atomic_u64 sparse;     /* DSM_SPARSE_MAGIC: the ordinary copies do not exist */
  _Alignas(64) dsm_stripe_copy_shm empty; /* stands in for each of them meanwhile */
  dsm_stripe_copy_shm copies[];
} dsm_packed_copies_shm;
_Static_assert(sizeof(dsm_packed_copies_shm) == 256, "a line and one copy");

/* A page map entry. It is maintained for a run's first page; `run` is also set for its last
 * page. */
typedef struct dsm_page_shm {
  dsm_atomic_u64 run;  /* sealed: kind << 28 | length in pages */
  dsm_atomic_u64 link; /* link-sealed: next << 28 | previous; for runs in use: stripe */
} dsm_page_shm;
_Static_assert(sizeof(dsm_page_shm) == 16, "two words per page");

typedef struct dsm_arena_shm {
  dsm_atomic_u64 bins[DSM_BIN_COUNT];          /* sealed page of the first free run; 0: none */
  dsm_atomic_u64 occupied[DSM_BIN_COUNT / 28]; /* sealed bit per bin, 28 to a word */
  dsm_atomic_u64 unbacked;                     /* sealed page of the first run without memory */
  dsm_atomic_u64 limbo;          /* sealed page of the first freed run that is still pinned */
  dsm_atomic_u64 limbo_next;     /* sealed: where the last limbo scan stopped; 0: at the end */
  dsm_atomic_u64 free_pages;     /* sealed: pages in the bins */
  dsm_atomic_u64 unbacked_pages; /* sealed: pages not yet requested from the kernel */
  dsm_atomic_u64 limbo_pages;    /* sealed */
  dsm_atomic_u32 limbo_hint;     /* 1: a limbo run was unpinned; 2: none since the scan started */
  dsm_atomic_u32 idle_pages;     /* a hint: the minimum of free_pages in this decay period */
  dsm_atomic_u64 limbo_version;  /* incremented before a run leaves limbo or a scan advances */
} dsm_arena_shm;

/* The node table (mem/nodes.h). Each node's segment holds a copy. */
typedef struct dsm_node_table_shm {
  dsm_atomic_u64 epoch; /* in a copy, the epoch that it reflects; unused in the original */
  dsm_atomic_u64
      nodes[DSM_NODES_MAX]; /* sealed: segment number 24 | weight 16 | temporary 1 | state 3 */
} dsm_node_table_shm;
_Static_assert(sizeof(dsm_node_table_shm) == 512, "eight lines");

/* The journal of a rebalance (node/balance.h). The holder of its lock continues the rebalance. */
typedef struct dsm_balance_shm {
  dsm_lock_shm lock;
  dsm_atomic_u64 planned;        /* node table epoch for which the targets were computed */
  dsm_atomic_u64 done;           /* epoch for which all stripes have reached their targets */
  dsm_atomic_u64 bytes_per_s;    /* rate limit; 0: the default */
  dsm_atomic_u64 planned_copies; /* stripe replicas that the plan moves */
  dsm_atomic_u64 moved_stripes, moved_objects, moved_bytes; /* totals for the current plan */
  dsm_atomic_u64 blocked;                        /* stripes that the latest pass had to skip */
  dsm_atomic_u64 blocked_stripe, blocked_status; /* one such stripe, and the reason */
  dsm_atomic_u64 blocked_pid, blocked_ticks;     /* the process that holds it, or 0 */
  uint64_t reserved[4];
} dsm_balance_shm;
_Static_assert(sizeof(dsm_balance_shm) == 192, "a line for the lock, two for the rest");

typedef struct dsm_node_shm {
  uint64_t magic;
  uint32_t layout_version;
  uint32_t node;
  dsm_config_shm config; /* a copy, in case the control segment is corrupted (I-7) */
  uint64_t config_check;
  uint64_t segment_number; /* segments that this node id has had, including this one */
  _Alignas(64) dsm_arena_shm arena;
} dsm_node_shm;
_Static_assert(sizeof(dsm_node_shm) <= DSM_PAGE_BYTES, "the node header fits its page");

/* Scrubbing and recovery counters of one node. */
typedef struct dsm_scrub_shm {
  dsm_atomic_u64 rounds, bytes; /* completed passes over the node's stripes; bytes verified */
  dsm_atomic_u64 found;         /* corrupt stripes found */
  dsm_atomic_u64 rebuilt;       /* incarnation after whose death the segment was last replaced */
  dsm_atomic_u64 rebuilds;
  /* Number of takeovers; duration of the last verification. */
  dsm_atomic_u64 takeovers, takeover_ns;
  dsm_atomic_u32 takeover_repaired, takeover_left; /* invalid parts found; stripes not yet hashed */
} dsm_scrub_shm;

typedef struct dsm_repair_counts_shm {
  dsm_atomic_u32 asked; /* incremented when a repair is deferred (DSM_PENDING_CORRUPTION) */
  dsm_atomic_u32 reported_filled; /* low half of objects_filled, as last reported by an event */
  dsm_atomic_u64 stripes_repaired;
  dsm_atomic_u64 objects_copied;               /* restored from another replica */
  dsm_atomic_u64 objects_attached;             /* recovered after losing their slot */
  dsm_atomic_u64 objects_lost, objects_filled; /* filled: lost objects restored from a checkpoint */
  dsm_atomic_u64 reported_repaired, reported_lost; /* the counts as last reported by events */
  dsm_scrub_shm scrubs[DSM_NODES_MAX];
} dsm_repair_counts_shm;
_Static_assert(sizeof(dsm_repair_counts_shm) <= DSM_PAGE_BYTES, "recovery's words fit a page");
/* An entry of the array directory (array/array_directory.h). Segment numbers are sealed with their
 * location. An entry is in use while any word other than `check` and the name is nonzero. */
typedef struct dsm_array_entry_shm {
  dsm_atomic_u64 current; /* segment number of the array with this name; 0: none */
  dsm_atomic_u64 next;    /* segment number that is being created */
  dsm_atomic_u64 last;    /* segment number that is being removed */
  dsm_atomic_u64 worker;  /* creator or remover: participant + 1 | incarnation << 32 */
  uint64_t check;         /* checksum of the name */
  uint32_t name_bytes;
  char name[DSM_REGION_NAME_BYTES];
  dsm_atomic_u32 noted;     /* low half of the last segment number that was counted as lost */
  dsm_atomic_u64 notifiers; /* a bit per named semaphore (array/array_notifier.h) */
  uint8_t reserved[8];
} dsm_array_entry_shm;
_Static_assert(sizeof(dsm_array_entry_shm) == 128, "one entry");

typedef struct dsm_array_directory_shm {
  dsm_atomic_u64 segment_numbers; /* sealed after first use: the latest segment number issued */
  dsm_atomic_u32 high;            /* entries above this index were never used */
  uint32_t reserved;
  dsm_atomic_u64 repaired, lost; /* replicas recreated; arrays that lost all replicas */
  dsm_atomic_u64 reported_repaired, reported_lost; /* the counts as last reported by events */
  uint64_t reserved_words[2];
  dsm_array_entry_shm entries[DSM_ARRAYS_MAX];
} dsm_array_directory_shm;

/* For checkpoints that include counters, queues and detached tasks (saving.h). */
typedef struct dsm_saving_shm {
  dsm_atomic_u32 pause;      /* 0, or the time in ms at which it expires (sync/sync_pause.h) */
  dsm_atomic_u32 everything; /* nonzero: the running checkpoint is of this kind */
  dsm_atomic_u64 name_salt;  /* of the cluster from which this one's long names were restored */
} dsm_saving_shm;
_Static_assert(sizeof(dsm_saving_shm) == 16, "two words");

/* The state of the running checkpoint (checkpoint/snapshot_point.h) and the usage of its areas. At
 * most one checkpoint runs at a time. */
typedef struct dsm_snapshot_shm {
  dsm_atomic_u64 owner;   /* participant + 1 | incarnation << 32; 0: none */
  dsm_atomic_u64 number;  /* sealed: number of the latest checkpoint */
  dsm_atomic_u64 invalid; /* sealed: number of a checkpoint for which a pre-image was not saved */
  dsm_saving_shm saving;
  uint64_t reserved[3];
  dsm_atomic_u64 saved_bytes; /* bytes allocated in the area of saved objects */
  dsm_atomic_u64 backed_bytes;
  dsm_atomic_u64 pin_count;
  uint64_t reserved_words[5];
} dsm_snapshot_shm;
_Static_assert(sizeof(dsm_snapshot_shm) == 128, "what writers add to has its own line");
/* The running checkpoint's state for one stripe. The stripe's lock protects it. */
typedef struct dsm_snapshot_stripe_shm {
  dsm_atomic_u64 state; /* sealed: number << 1 | scanned; 0: never used */
  dsm_atomic_u64 gen;   /* sealed: the stripe's generation at the snapshot point */
  dsm_atomic_u64 saved; /* sealed: offset of the latest saved object of the stripe; 0: none */
  uint64_t reserved;
} dsm_snapshot_stripe_shm;
_Static_assert(sizeof(dsm_snapshot_stripe_shm) == 32, "two to a line");

#define DSM_EVENTS_MAX 1024u /* records of the ring; the oldest are overwritten */
#define DSM_EVENT_WORDS 16u
#define DSM_FACTS_MAX 16u

/* One record of the event ring (node/event.h): a checksum, followed by a dsm_event. */
typedef struct dsm_event_record_shm {
  dsm_atomic_u64 words[DSM_EVENT_WORDS];
} dsm_event_record_shm;
_Static_assert(sizeof(dsm_event_record_shm) == 128, "one event, two lines");

typedef struct dsm_events_shm {
  dsm_lock_shm lock;     /* held while a record is written; readers take none */
  dsm_atomic_u64 head;   /* sealed: sequence of the latest record; 0 before the first */
  dsm_atomic_u32 wakeup; /* futex word for subscribers; incremented with each record */
  uint32_t reserved[13];
  dsm_event_record_shm ring[DSM_EVENTS_MAX];
  /* 0, or sealed: the highest recorded value of each fact. It prevents duplicate events. */
  dsm_atomic_u64 facts[DSM_PARTICIPANTS_MAX][DSM_FACTS_MAX];
} dsm_events_shm;
_Static_assert(offsetof(dsm_events_shm, ring) == 128, "a lock and a line, then the ring");

/* The thread that holds a key lock. */
typedef struct dsm_key_holder_shm {
  uint64_t pid; /* 0: none */
  uint64_t start_ticks;
  uint64_t thread;
} dsm_key_holder_shm;

#define DSM_KEY_LOCK_KEY_BYTES 192u

/* The place of one held key lock in each stripe (object/key_lock.h). */
typedef struct dsm_key_lock_shm {
  dsm_atomic_u64 state; /* 0: free; else a checksum of key and holder, and the holder's index */
  dsm_atomic_u64 shape; /* key kind << 32 | key bytes */
  dsm_key_holder_shm holders[2];
  uint8_t key[DSM_KEY_LOCK_KEY_BYTES];
} dsm_key_lock_shm;
_Static_assert(sizeof(dsm_key_lock_shm) == 256, "key locks do not share lines");

/* Byte offsets of the areas, computed from the configuration. */
typedef struct dsm_layout {
  uint64_t participants, regions, routes, locks, node_locks, intents, arena_intents;
  uint64_t arrays, decisions, notify_words;
  uint64_t node_table, leftovers; /* membership, and data that moves have not erased yet */
  uint64_t balance, targets;      /* the rebalance journal, and each stripe's target route */
  uint64_t recovery, losses;
  uint64_t events;
  uint64_t region_counts, pending_extents, decision_logs, pins, syncs, sync_heap, mailboxes;
  uint64_t listeners, sync_openers, sync_names, sync_heap_bytes;
  uint64_t sync_blocks, sync_block_data; /* metadata of queue blocks, and their data */
  uint64_t links;
  uint64_t cache_pool, cache_pool_pages;
  uint64_t key_locks;
  uint64_t snapshot, snapshot_stripes, snapshot_pins, saved, saved_bytes, control_bytes;
  uint64_t node_checksums_owed, node_routes, node_regions, node_table_copy, stripe_copies, pages,
      data;
  uint64_t node_bytes;
  uint64_t packed_copies; /* 0: the cluster packs none */
  uint32_t sync_block_count, region_max, sync_max, pin_max, worker_max;
  /* The slots are, in order: the owner, the workers, DSM_CLIENTS_BACKED clients, the observers, and
   * the other clients. Those last slots are backed when they are first taken. */
  uint32_t clients_first, observers_first, backed_slots, slot_max;
  uint32_t sender_max;            /* slots below this have mailboxes */
  uint64_t page_count, data_page; /* pages per node segment; first allocatable page */
} dsm_layout;

/* Returns DSM_USAGE if the configuration is outside the limits or leaves no allocatable page. */
dsm_status dsm_layout_compute(const dsm_config_shm *config, dsm_layout *out);
uint64_t dsm_config_checksum(const dsm_config_shm *config);
uint64_t dsm_region_checksum(const dsm_region_shm *record);
bool dsm_region_record_valid(const dsm_region_shm *record);

#endif
