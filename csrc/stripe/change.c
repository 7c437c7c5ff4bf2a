/* Finds a key at every replica, and performs the checks and stores that all changes share. */
#include "change.h"

#include "fetch.h"
#include "losses.h"
#include "preimage.h"
#include "stripe.h"
#include "summary.h"

/* Separate passes let the cache misses of all replicas overlap: first slots, then objects. */
dsm_status dsm_change_fetch(dsm_change *self, dsm_table *tables, bool *seen) {
  const dsm_space *space = self->call->space;
  *seen = !self->call->prefetched;
  for (uint32_t i = 0; i < self->replicas; i++) {
    unsigned node = self->route.nodes[i];
    DSM_TRY(dsm_table_read(self->call, node, self->stripe, &tables[i]));
    if (!self->call->prefetched && tables[i].slots)
      dsm_fetch_for_write(&tables[i].slots[dsm_slot_home(self->key->hash, tables[i].capacity)]);
  }
  for (uint32_t i = 0; i < self->replicas && !self->call->prefetched; i++)
    *seen &=
        tables[i].slots && dsm_fetch_home(space, self->route.nodes[i], &tables[i], self->key->hash);
  return DSM_OK;
}

dsm_status dsm_change_probe(dsm_change *self, const dsm_table *tables) {
  for (uint32_t i = 0; i < self->replicas; i++)
    DSM_TRY(dsm_table_probe(self->call, self->route.nodes[i], self->stripe, &tables[i], self->key,
                            &self->found[i]));
  return DSM_OK;
}

__attribute__((flatten)) dsm_status dsm_change_find(dsm_change *self) {
  dsm_table tables[DSM_REPLICAS_MAX];
  bool seen;
  DSM_TRY(dsm_change_fetch(self, tables, &seen));
  return dsm_change_probe(self, tables);
}

bool dsm_change_way_valid(dsm_change *self) {
  dsm_table table;
  unsigned node = self->route.nodes[0];
  return dsm_table_read(self->call, node, self->stripe, &table) == DSM_OK &&
         dsm_table_way_valid(self->call, node, self->stripe, &table, self->key->hash);
}

dsm_status dsm_change_known(dsm_change *self) {
  const dsm_found *found = &self->found[0];
  if (found->offset ? found->header.codec != DSM_CODEC_LOST
                    : dsm_losses_count(self->call->space, self->stripe) == 0)
    return DSM_OK;
  return dsm_fail(self->call, DSM_NO_REPLICAS,
                  found->offset ? "the object was lost with its last replica"
                                : "some keys of the stripe were lost, and this may be one of them",
                  self->route.nodes[0], self->stripe, found->offset, 0);
}

/* Saves the pre-image for the running checkpoint. The lock is held, and nothing has changed yet. */
static void keep(dsm_change *self, uint64_t snapshot) {
  dsm_replaced replaced = {.stripe = self->stripe,
                           .count = self->replicas,
                           .gen = self->gen - 1,
                           .nodes = self->route.nodes,
                           .found = self->found,
                           .region = self->key->region,
                           .key_hash = self->key->hash};
  dsm_preimage_save(self->call, snapshot, &replaced);
}

dsm_status dsm_change_next(dsm_change *self) {
  self->gen = 0;
  for (uint32_t i = 0; i < self->route.count; i++) {
    unsigned node = self->route.nodes[i];
    const dsm_atomic_u64 *word = &dsm_space_stripe_copy(self->call->space, node, self->stripe)->gen;
    bool ok;
    uint64_t raw = dsm_load_relaxed_u64(word);
    uint64_t gen = dsm_unseal(raw, dsm_space_locator(self->call->space, node + 1, word), &ok);
    if (DSM_UNLIKELY(!ok))
      return dsm_fail(self->call, DSM_CORRUPT, "the stripe's generation is corrupt", (int)node,
                      self->stripe, raw, 0);
    if (gen > self->gen) self->gen = gen;
  }
  if (self->transfer > self->gen) self->gen = self->transfer;
  self->version = ++self->gen;
  if (self->transfer) self->version = self->transfer;
  const dsm_header *old = &self->found[0].header;
  if (self->found[0].offset && !self->transfer && old->version >= self->gen)
    return dsm_fail(self->call, DSM_CORRUPT, "the object's version exceeds the stripe's generation",
                    self->route.nodes[0], self->stripe, old->version, self->gen);
  uint64_t snapshot = dsm_snapshot_word(self->call->space);
  if (DSM_UNLIKELY(snapshot != 0) && !self->copies) keep(self, snapshot);
  return DSM_OK;
}

dsm_status dsm_change_verify(dsm_change *self, uint32_t replica) {
  if (replica == 0 && self->verified) return DSM_OK;
  const dsm_header *header = &self->found[replica].header;
  unsigned node = self->route.nodes[replica];
  const uint8_t *object =
      (const uint8_t *)dsm_object_at(self->call->space, node, self->found[replica].offset);
  if (DSM_UNLIKELY(!dsm_object_sound(header, self->key->hash, object + header->value_offset)))
    return dsm_fail(self->call, DSM_CORRUPT, "checksum mismatch in the object", (int)node,
                    self->stripe, self->found[replica].offset, header->version);
  if (replica == 0) self->verified = true;
  return DSM_OK;
}

dsm_status dsm_change_check(dsm_change *self, uint64_t if_version, uint64_t *version) {
  uint64_t present = self->found[0].offset ? self->found[0].header.version : 0;
  if (DSM_LIKELY(if_version == DSM_ANY_VERSION)) return DSM_OK;
  if (present == 0) DSM_TRY(dsm_change_known(self));
  if (if_version == present) return DSM_OK;
  if (present) DSM_TRY(dsm_change_verify(self, 0));
  *version = present;
  return dsm_fail(self->call, DSM_VERSION_CONFLICT, "version", self->route.nodes[0], self->stripe,
                  if_version, present);
}

dsm_status dsm_change_verify_length(dsm_change *self, uint32_t replica) {
  const dsm_header *own = &self->found[replica].header, *first = &self->found[0].header;
  bool same = self->found[0].offset && own->version == first->version &&
              own->shape == first->shape && own->binding == first->binding;
  return dsm_change_verify(self, same ? 0 : replica);
}

void dsm_change_free(dsm_change *self, dsm_log *log, uint32_t replica) {
  unsigned node = self->route.nodes[replica];
  uint32_t stripe = self->stripe;
  const dsm_found *found = &self->found[replica];
  if (!(found->header.flags & DSM_OBJECT_ALIGNED)) {
    if (log->status == DSM_OK) log->status = dsm_change_verify_length(self, replica);
    dsm_slab_free(log, node, stripe, found->offset,
                  found->header.value_offset + found->header.value_bytes);
    return;
  }
  /* A flipped bit in the flags must not free a slab that contains other objects. */
  dsm_run run;
  if (log->status == DSM_OK)
    log->status = dsm_run_read(log->call, node, found->offset / DSM_ARENA_PAGE_BYTES, &run);
  if (log->status == DSM_OK && (run.kind != DSM_RUN_VALUE || run.stripe != stripe ||
                                found->offset % DSM_ARENA_PAGE_BYTES != 0))
    dsm_log_corrupt(log, "the value does not match its run in the page map", node + 1, run.kind,
                    run.stripe);
  if (log->status != DSM_OK) return;
  /* The value may be pinned and stays unchanged, and the pinning reader has a copy of the header.
   * Clearing the version keeps a corrupt slot from finding the old object while it is in limbo. */
  dsm_log_once(log, node + 1, &dsm_object_at(log->call->space, node, found->offset)->version, 0);
  dsm_slab_retire(log, node, stripe, found->offset / DSM_ARENA_PAGE_BYTES);
}

void dsm_change_count(const dsm_change *self, dsm_log *log, int difference) {
  dsm_atomic_u64 *count = dsm_space_region_count(log->call->space, self->key->region, self->stripe);
  log->first = log->count; /* the earlier entries belong to the nodes */
  uint64_t summary = dsm_log_get_sealed(log, DSM_CONTROL_SEGMENT, count);
  uint64_t value = dsm_summary_count(summary);
  if (log->status == DSM_OK && difference < 0 && value == 0)
    dsm_log_corrupt(log, "the region's object count would become negative", DSM_CONTROL_SEGMENT,
                    value, 0);
  dsm_log_set_sealed(log, DSM_CONTROL_SEGMENT, count,
                     dsm_summary_recount(summary, value + (uint64_t)(int64_t)difference));
  if (DSM_LIKELY(!self->finds)) return;
  dsm_atomic_u64 *losses = dsm_space_losses(log->call->space, self->stripe);
  uint64_t lost = dsm_log_get_sealed(log, DSM_CONTROL_SEGMENT, losses);
  if (lost) dsm_log_set_sealed(log, DSM_CONTROL_SEGMENT, losses, lost - 1);
}
