/* Listeners: event loops that wait for changes through one descriptor each.
 *
 * Everything that can be awaited has a wake word and a topic. A waiter sets its flag in the wake
 * word, so a writer that finds no flag does nothing more. Threads sleep on the word itself. A loop
 * records the topic in its listener instead. A writer that finds the listeners' flag marks the
 * topic's slot as ready in each interested listener, and sends a datagram to that loop's socket
 * unless one is already on its way.
 *
 *   I  a listener is backed before `count` includes it, and the table before any listeners' flag is
 *      set. A writer therefore touches no unbacked page
 *   I  only its owner changes a listener's interest. A listener whose owner has left the cluster is
 *      free, and the next dsm_listener_open clears it
 *   I  one exchange clears the flags of a wake word and changes its count. If a writer is killed
 *      before it, the flags stay set, and retiring the writer wakes the waiters. If it is killed
 *      after it, the loop's timer finds the new count or the ready slot
 *   I  a signal only means "check again". Topics may share a bit, and corruption of a listener
 *      costs spurious or late wake-ups
 *
 *   operation             caller           blocks  if killed
 *   dsm_listener_open     any thread       no      leaves a free listener
 *   dsm_listeners_signal  any thread       no      see above
 *   the others            the loop's only  no      leaves a free listener
 */
#ifndef DSM_MEM_LISTENERS_H
#define DSM_MEM_LISTENERS_H

#include "space.h"

/* A wake word: count 30 | listeners wait 1 | threads wait 1. */
#define DSM_WAKE_THREADS 1u
#define DSM_WAKE_LISTENERS 2u
#define DSM_WAKE_FLAGS 3u

#define DSM_LISTENERS_MAX DSM_PARTICIPANTS_MAX /* further loops poll */
#define DSM_TOPIC_STRIPE_SLOTS 4096u
#define DSM_TOPIC_OBJECT_SLOTS 1024u
#define DSM_TOPIC_SLOTS (DSM_TOPIC_STRIPE_SLOTS + DSM_TOPIC_OBJECT_SLOTS)
#define DSM_TOPIC_ALL UINT64_MAX

/* Some of the 64 bits of one slot. */
typedef struct dsm_topic {
  uint32_t slot;
  uint64_t bits;
} dsm_topic;

typedef struct dsm_listener_shm {
  _Alignas(64) dsm_atomic_u64 owner; /* participant + 1 | incarnation << 32; 0: free */
  dsm_atomic_u64 socket;             /* the number of the loop's wakeup socket */
  dsm_atomic_u32 signaled;           /* 1: a datagram was sent since the loop last looked */
  _Alignas(64) dsm_atomic_u64 ready[DSM_TOPIC_SLOTS / 64];
  dsm_atomic_u64 interest[DSM_TOPIC_SLOTS];
} dsm_listener_shm;
_Static_assert(sizeof(dsm_listener_shm) == 41664, "one listener");

typedef struct dsm_listeners_shm {
  dsm_atomic_u32 count; /* listeners from here on were never used */
  dsm_listener_shm listeners[DSM_LISTENERS_MAX];
} dsm_listeners_shm;

#define DSM_LISTENERS_BYTES ((sizeof(dsm_listeners_shm) / DSM_PAGE_BYTES + 1) * DSM_PAGE_BYTES)

/* The table directly precedes the synchronization records, so that a record leads to it. */
static inline dsm_listeners_shm *dsm_listeners_before(dsm_sync_shm *first_record) {
  return (dsm_listeners_shm *)(void *)((uint8_t *)first_record - DSM_LISTENERS_BYTES);
}

static inline dsm_sync_shm *dsm_space_sync_records(const dsm_space *space) {
  return (dsm_sync_shm *)(void *)(space->control.base + space->layout.syncs);
}

static inline dsm_listeners_shm *dsm_space_listeners(const dsm_space *space) {
  return (dsm_listeners_shm *)(void *)(space->control.base + space->layout.listeners);
}

/* A key's bit in the topic of its stripe. The stripe itself comes from the top of the hash. */
static inline uint64_t dsm_topic_key_bit(uint64_t hash) {
  return 1ull << (hash >> 24 & 63);
}

static inline dsm_topic dsm_topic_of_stripe(uint32_t stripe, uint64_t key_bits) {
  return (dsm_topic){stripe % DSM_TOPIC_STRIPE_SLOTS, key_bits};
}

static inline dsm_topic dsm_topic_of_object(uint32_t index, unsigned which) {
  uint32_t word = 2 * index + which;
  return (dsm_topic){DSM_TOPIC_STRIPE_SLOTS + word % DSM_TOPIC_OBJECT_SLOTS,
                     1ull << (word / DSM_TOPIC_OBJECT_SLOTS % 64)};
}

/* Sets a flag in a wake word and returns the word. Check the awaited state afterward. */
static inline uint32_t dsm_wake_word_arm(dsm_atomic_u32 *word, uint32_t flag) {
  uint32_t value = dsm_fetch_or_acq_rel_u32(word, flag) | flag;
  /* Either the writer sees the flag, or the caller's check sees the writer's change. */
  dsm_fence_seq_cst();
  return value;
}

/* Clears the flags of a wake word and returns them. If any was set, the count changes. */
static inline uint32_t dsm_wake_word_fire(dsm_atomic_u32 *word) {
  uint32_t value = dsm_load_seq_cst_u32(word);
  while (value & DSM_WAKE_FLAGS && !dsm_cas_acq_rel_u32(word, &value, (value | DSM_WAKE_FLAGS) + 1))
    continue;
  return value & DSM_WAKE_FLAGS;
}

/* Whether the word has fired since it had the value `armed`. */
static inline bool dsm_wake_word_fired(const dsm_atomic_u32 *word, uint32_t armed) {
  return (dsm_load_acquire_u32(word) ^ armed) & ~DSM_WAKE_FLAGS;
}

/* Signals the listeners of a topic. Returns whether any listener has an interest in its slot. */
bool dsm_listeners_signal(dsm_listeners_shm *table, dsm_topic topic);

/* Takes a listener for the loop that owns the socket. NULL if none is free or memory is full. */
dsm_listener_shm *dsm_listener_open(dsm_call *call, uint64_t socket);
/* Frees a listener that has no interest left. */
void dsm_listener_close(dsm_listener_shm *listener);
/* Adds or removes a topic. Arm the topic's wake word after adding it. */
void dsm_listener_subscribe(dsm_listener_shm *listener, dsm_topic topic, bool interested);
/* Moves the ready slots to `slots`, which holds DSM_TOPIC_SLOTS, and returns their number. Empty
 * the socket first. */
uint32_t dsm_listener_take_ready(dsm_listener_shm *listener, uint16_t *slots);

#endif
