/* Updating, copying, rebuilding and auditing digests. */
#include "digest.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/scan.h"
#include "residue.h"

#define LOCATOR_BITS 21u
#define HOME_TOP_BIT 52u /* the bits below this one choose the slot (dsm_slot_home) */
#define COPY_WAIT_MS 2u

/* ---- keys and fingerprints ---- */

/* A locator is the stripe of a hash, followed by the leading bits of its slot. */
typedef struct locator_shape {
  unsigned stripe_bits, slot_bits, slot_shift;
} locator_shape;

static locator_shape shape_of(const dsm_space *space) {
  unsigned stripe_bits = (unsigned)__builtin_ctz(space->stripe_count);
  unsigned slot_bits = LOCATOR_BITS - stripe_bits;
  unsigned top = 64 - stripe_bits < HOME_TOP_BIT ? 64 - stripe_bits : HOME_TOP_BIT;
  return (locator_shape){stripe_bits, slot_bits, top - slot_bits};
}

/* The first word always has three locators, so that identifiers do not collide in small groups. */
dsm_key_id dsm_digest_key_id(const dsm_space *space, const dsm_group *group, const dsm_key *key) {
  locator_shape shape = shape_of(space);
  unsigned count = group->replica_count;
  dsm_key_id id = {{0, 0}};
  if (count < DSM_DIGEST_REPLICAS_PER_WORD) count = DSM_DIGEST_REPLICAS_PER_WORD;
  for (unsigned replica = 0; replica < count; replica++) {
    uint16_t region = (uint16_t)(group->region + DSM_FIRST_COPY + replica);
    uint64_t hash = region == key->region
                        ? key->hash
                        : dsm_key_hash(space, key->bytes, key->length, key->kind, region);
    uint64_t locator = (uint64_t)dsm_key_stripe(space, hash) << shape.slot_bits |
                       (hash >> shape.slot_shift & ((1u << shape.slot_bits) - 1));
    id.words[replica / DSM_DIGEST_REPLICAS_PER_WORD] |=
        locator << (replica % DSM_DIGEST_REPLICAS_PER_WORD * LOCATOR_BITS);
  }
  return id;
}

void dsm_digest_key_hashes(const dsm_space *space, dsm_key_id id, unsigned replica, uint64_t *first,
                           uint64_t *last) {
  locator_shape shape = shape_of(space);
  uint64_t locator = id.words[replica / DSM_DIGEST_REPLICAS_PER_WORD] >>
                         (replica % DSM_DIGEST_REPLICAS_PER_WORD * LOCATOR_BITS) &
                     ((1u << LOCATOR_BITS) - 1);
  *first = (locator & ((1u << shape.slot_bits) - 1)) << shape.slot_shift;
  if (shape.stripe_bits) *first |= locator >> shape.slot_bits << (64 - shape.stripe_bits);
  *last = *first | ((1ull << shape.slot_shift) - 1);
}

uint32_t dsm_digest_cell(dsm_key_id id, unsigned table) {
  uint64_t mixed = dsm_hash_fold(id.words[0], 0x9FB21C651E98DF25ull);
  return table * DSM_DIGEST_TABLE_CELLS +
         (uint32_t)(mixed >> (table + 1) * DSM_DIGEST_TABLE_BITS) % DSM_DIGEST_TABLE_CELLS;
}

void dsm_digest_add(const dsm_group *group, uint64_t *cells, dsm_key_id id, uint64_t change) {
  unsigned words = dsm_digest_cell_words(group->replica_count);
  uint64_t first = dsm_residue_multiply(change, id.words[0]);
  uint64_t second = words > 2 ? dsm_residue_multiply(change, id.words[1]) : 0;
  for (unsigned table = 0; table < DSM_DIGEST_TABLES; table++) {
    uint64_t *cell = cells + dsm_digest_cell(id, table) * words;
    cell[0] = dsm_residue_add(cell[0], change);
    cell[1] = dsm_residue_add(cell[1], first);
    if (words > 2) cell[2] = dsm_residue_add(cell[2], second);
  }
}

/* Two objects have the same fingerprint exactly if merging either into the other changes nothing.
 * `clock` is the context of siblings, or how far the sums of a counter are known. */
static uint64_t fingerprint(uint64_t stamp, const void *clock) {
  uint64_t hash = clock ? dsm_hash64(clock, DSM_GROUP_SIZE_MAX * sizeof(uint64_t), stamp)
                        : dsm_hash64(&stamp, sizeof stamp, 0);
  return hash >> 2 | 1;
}

static uint64_t fingerprint_of_object(const dsm_group *group, const dsm_present *object) {
  dsm_sums_shm sums;
  uint64_t context[DSM_GROUP_SIZE_MAX];
  if (!object) return 0;
  if (group->conflict == DSM_CONFLICT_SIBLINGS) {
    dsm_present_context(object, context);
    return fingerprint(0, context);
  }
  return dsm_present_sums(object, &sums) ? fingerprint(sums.base_stamp, sums.as_of)
                                         : fingerprint(dsm_present_stamp(object), NULL);
}

static uint64_t fingerprint_of_merged(const dsm_merged *merged) {
  if (merged->siblings) return fingerprint(0, merged->siblings);
  return merged->counted ? fingerprint(merged->sums.base_stamp, merged->sums.as_of)
                         : fingerprint(merged->stamp, NULL);
}

/* ---- changes ---- */

typedef struct tracked_change {
  const dsm_group *group;
  dsm_decide *decide;
  dsm_is_over *is_over;
  void *context;
  uint64_t before;
  bool changes;
} tracked_change;

static const dsm_value *track_put(void *context, const dsm_present *object) {
  tracked_change *self = context;
  const dsm_value *value = self->decide ? self->decide(self->context, object) : NULL;
  self->before = fingerprint_of_object(self->group, object);
  self->changes = value != NULL;
  return value;
}

static bool track_delete(void *context, const dsm_present *object) {
  tracked_change *self = context;
  self->before = fingerprint_of_object(self->group, object);
  return self->is_over(self->context, object);
}

dsm_status dsm_digest_read_key(dsm_call *call, const dsm_group *group, unsigned replica,
                               dsm_key *key, uint64_t *out) {
  tracked_change probe = {.group = group};
  dsm_key_for_replica(call->space, &group->replicas[replica], key);
  dsm_status status = dsm_put_decided(call, key, group->replication_factor, track_put, &probe);
  *out = probe.before;
  return status;
}

void dsm_digest_discard(const dsm_replica *replica) {
  dsm_digest_shm *digest = replica->digest;
  dsm_store_release_u32(&digest->missing, DSM_DIGEST_BLOCKS_MAX);
  dsm_store_release_u32(&digest->epoch, dsm_load_relaxed_u32(&digest->epoch) + 1);
  dsm_store_release_u32(&digest->changing, 0);
}

static uint32_t stripes_per_block(const dsm_space *space) {
  return space->stripe_count / dsm_digest_blocks(space);
}

static uint32_t covered_blocks(const dsm_space *space, const dsm_digest_shm *digest) {
  uint32_t missing = dsm_load_acquire_u32(&digest->missing), blocks = dsm_digest_blocks(space);
  return missing < blocks ? blocks - missing : 0;
}

static void begin_change(const dsm_replica *replica) {
  dsm_digest_settle(replica);
  dsm_store_relaxed_u32(&replica->digest->changing, 1);
  dsm_fence_release();
}

/* The sum of a block follows changes even while the block is missing. That is how a rebuild notices
 * that the objects it has read without the lock are out of date. */
static void record_change(const dsm_space *space, const dsm_group *group, dsm_digest_shm *digest,
                          const dsm_key *key, uint64_t change) {
  uint32_t block = dsm_key_stripe(space, key->hash) >>
                   (__builtin_ctz(space->stripe_count) - __builtin_ctz(dsm_digest_blocks(space)));
  digest->blocks[block] = dsm_residue_add(digest->blocks[block], change);
  if (DSM_LIKELY(block < covered_blocks(space, digest)))
    dsm_digest_add(group, digest->cells, dsm_digest_key_id(space, group, key), change);
}

dsm_status dsm_digest_put(dsm_call *call, const dsm_group *group, unsigned replica,
                          const dsm_key *key, dsm_decide *decide, void *context,
                          const dsm_merged *merged) {
  dsm_digest_shm *digest = group->replicas[replica].digest;
  tracked_change self = {.group = group, .decide = decide, .context = context};
  begin_change(&group->replicas[replica]);
  dsm_status status = dsm_put_decided(call, key, group->replication_factor, track_put, &self);
  DSM_CRASH_POINT("digest.stale");
  if (status == DSM_OK && self.changes)
    record_change(call->space, group, digest, key,
                  dsm_residue_subtract(fingerprint_of_merged(merged), self.before));
  dsm_store_release_u32(&digest->changing, 0);
  return status;
}

dsm_status dsm_digest_delete_if(dsm_call *call, const dsm_group *group, unsigned replica,
                                const dsm_key *key, dsm_is_over *is_over, void *context) {
  dsm_digest_shm *digest = group->replicas[replica].digest;
  tracked_change self = {.group = group, .is_over = is_over, .context = context};
  begin_change(&group->replicas[replica]);
  dsm_status status = dsm_delete_if(call, key, group->replication_factor, track_delete, &self);
  if (status == DSM_OK)
    record_change(call->space, group, digest, key, dsm_residue_subtract(0, self.before));
  dsm_store_release_u32(&digest->changing, 0);
  return status;
}

/* ---- copies ---- */

static dsm_status take_lock(dsm_call *call, const dsm_replica *replica) {
  DSM_TRY(dsm_sync_take(call, &replica->sync));
  dsm_digest_settle(replica);
  return DSM_OK;
}

static void drop_lock(const dsm_replica *replica) {
  dsm_lock_drop(&replica->sync.record->lock);
}

static bool is_usable(const dsm_space *space, const dsm_replica *replica) {
  return dsm_digest_complete(replica) && dsm_replica_lost_nothing(space, replica);
}

bool dsm_digest_equal(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned other) {
  const dsm_replica *first = &group->replicas[replica], *second = &group->replicas[other];
  uint32_t epochs =
      dsm_load_acquire_u32(&first->digest->epoch) + dsm_load_acquire_u32(&second->digest->epoch);
  if (!is_usable(space, first) || !is_usable(space, second) ||
      memcmp(first->digest->cells, second->digest->cells,
             dsm_digest_cell_bytes(group->replica_count)) != 0)
    return false;
  dsm_fence_acquire();
  return epochs ==
         dsm_load_relaxed_u32(&first->digest->epoch) + dsm_load_relaxed_u32(&second->digest->epoch);
}

bool dsm_digest_copy(dsm_space *space, const dsm_group *group, unsigned replica, bool locked,
                     uint64_t *cells) {
  const dsm_replica *self = &group->replicas[replica];
  dsm_call call = dsm_call_make(space, COPY_WAIT_MS);
  bool taken = !locked && take_lock(&call, self) == DSM_OK;
  uint32_t epoch = dsm_load_acquire_u32(&self->digest->epoch);
  bool complete = is_usable(space, self);
  if (complete)
    dsm_copy_out(cells, self->digest->cells, dsm_digest_cell_bytes(group->replica_count));
  dsm_fence_acquire();
  complete &= dsm_load_relaxed_u32(&self->digest->epoch) == epoch;
  if (taken) drop_lock(self);
  return complete;
}

/* ---- blocks ---- */

typedef struct block_entry {
  dsm_key_id id;
  uint64_t fingerprint;
} block_entry;

/* The objects of one block, as they were read. */
typedef struct block_contents {
  const dsm_group *group;
  unsigned replica;
  uint32_t block, epoch;
  uint64_t sum_before; /* what the digest said before the objects were read */
  uint64_t sum;
  block_entry *entries;
  uint64_t count, capacity;
} block_contents;

static dsm_status read_entry(dsm_call *call, dsm_key *key, void *context) {
  block_contents *self = context;
  if (self->count == self->capacity) {
    uint64_t capacity = self->capacity ? 2 * self->capacity : 256;
    block_entry *entries = realloc(self->entries, capacity * sizeof *entries);
    if (!entries) return dsm_fail(call, DSM_OS, "no memory for a digest", -1, -1, capacity, 0);
    self->entries = entries;
    self->capacity = capacity;
  }
  block_entry *entry = &self->entries[self->count++];
  DSM_TRY(dsm_digest_read_key(call, self->group, self->replica, key, &entry->fingerprint));
  entry->id = dsm_digest_key_id(call->space, self->group, key);
  self->sum = dsm_residue_add(self->sum, entry->fingerprint);
  return DSM_OK;
}

static dsm_status read_block(dsm_call *call, block_contents *self) {
  const dsm_replica *replica = &self->group->replicas[self->replica];
  uint32_t stripes = stripes_per_block(call->space);
  self->count = self->sum = 0;
  self->epoch = dsm_load_acquire_u32(&replica->digest->epoch);
  dsm_copy_out(&self->sum_before, &replica->digest->blocks[self->block], sizeof self->sum_before);
  dsm_fence_acquire();
  return dsm_scan_stripes(call, replica->copy, DSM_SCAN_ALL, self->block * stripes, stripes,
                          read_entry, self);
}

/* Whether no object of the block has changed since it was read. The replica's lock is held. */
static bool is_current(const block_contents *self) {
  const dsm_digest_shm *digest = self->group->replicas[self->replica].digest;
  return dsm_load_relaxed_u32(&digest->epoch) == self->epoch &&
         digest->blocks[self->block] == self->sum_before;
}

/* The replica's lock is held. */
static dsm_status add_block(dsm_call *call, block_contents *self) {
  const dsm_group *group = self->group;
  const dsm_replica *replica = &group->replicas[self->replica];
  dsm_digest_shm *digest = replica->digest;
  if (!dsm_replica_is_usable(call->space, replica)) return DSM_RETRY;
  /* Another process added it. */
  if (covered_blocks(call->space, digest) != self->block) return DSM_OK;
  if (!is_current(self)) DSM_TRY(read_block(call, self));
  begin_change(replica);
  if (self->block == 0) memset(digest->cells, 0, dsm_digest_cell_bytes(group->replica_count));
  for (uint64_t i = 0; i < self->count; i++)
    dsm_digest_add(group, digest->cells, self->entries[i].id, self->entries[i].fingerprint);
  digest->blocks[self->block] = self->sum;
  dsm_store_release_u32(&digest->missing, dsm_digest_blocks(call->space) - self->block - 1);
  dsm_store_release_u32(&digest->changing, 0);
  return DSM_OK;
}

/* The replica's lock is held. */
static dsm_status audit_block(dsm_call *call, block_contents *self) {
  const dsm_replica *replica = &self->group->replicas[self->replica];
  if (self->block < covered_blocks(call->space, replica->digest) && is_current(self) &&
      self->sum != self->sum_before)
    dsm_digest_discard(replica);
  return DSM_OK;
}

/* Reads a block without the replica's lock, so that writers continue, and then acts under it. */
static dsm_status with_block(dsm_call *call, const dsm_group *group, unsigned replica,
                             uint32_t block, dsm_status (*act)(dsm_call *, block_contents *)) {
  block_contents self = {.group = group, .replica = replica, .block = block};
  dsm_status status = read_block(call, &self);
  if (status == DSM_OK) status = take_lock(call, &group->replicas[replica]);
  if (status == DSM_OK) {
    status = act(call, &self);
    drop_lock(&group->replicas[replica]);
  }
  free(self.entries);
  return status;
}

dsm_status dsm_digest_rebuild_step(dsm_call *call, const dsm_group *group, unsigned replica) {
  uint32_t block = covered_blocks(call->space, group->replicas[replica].digest);
  if (block == dsm_digest_blocks(call->space)) return DSM_OK;
  if (!dsm_replica_is_usable(call->space, &group->replicas[replica])) return DSM_RETRY;
  return with_block(call, group, replica, block, add_block);
}

dsm_status dsm_digest_audit_step(dsm_call *call, const dsm_group *group) {
  uint64_t cursor = dsm_fetch_add_relaxed_u64(&group->rounds->audit_cursor, 1);
  uint32_t block = (uint32_t)(cursor / group->replica_count % dsm_digest_blocks(call->space));
  return with_block(call, group, (unsigned)(cursor % group->replica_count), block, audit_block);
}

static uint64_t sum_words(const uint64_t *words, uint32_t count, unsigned stride) {
  __extension__ unsigned __int128 sum = 0;
  for (uint32_t i = 0; i < count; i++) sum += words[i * stride];
  return (uint64_t)(sum % DSM_RESIDUE_PRIME);
}

static bool totals_agree(const dsm_space *space, const dsm_group *group,
                         const dsm_digest_shm *digest) {
  unsigned words = dsm_digest_cell_words(group->replica_count);
  for (unsigned word = 0; word < words; word++) {
    uint64_t total = word ? sum_words(digest->cells + word, DSM_DIGEST_TABLE_CELLS, words)
                          : sum_words(digest->blocks, dsm_digest_blocks(space), 1);
    for (unsigned table = word ? 1 : 0; table < DSM_DIGEST_TABLES; table++) {
      const uint64_t *first = digest->cells + table * DSM_DIGEST_TABLE_CELLS * words + word;
      if (sum_words(first, DSM_DIGEST_TABLE_CELLS, words) != total) return false;
    }
  }
  return true;
}

dsm_status dsm_digest_check_totals(dsm_call *call, const dsm_group *group, unsigned replica) {
  const dsm_replica *self = &group->replicas[replica];
  DSM_TRY(take_lock(call, self));
  if (dsm_digest_complete(self) && !totals_agree(call->space, group, self->digest))
    dsm_digest_discard(self);
  drop_lock(self);
  return DSM_OK;
}
