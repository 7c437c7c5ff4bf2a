/* Deletes an object. The caller holds the stripe's lock. */
#include "put.h"
#include "stripe.h"

/* Lists the key's removal at one replica. A stripe copy that becomes empty also frees its table. */
static void list_delete(dsm_change *self, dsm_log *log, uint32_t replica) {
  const dsm_space *space = self->call->space;
  unsigned node = self->route.nodes[replica], segment = node + 1;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, self->stripe);
  const dsm_found *found = &self->found[replica];
  log->first = log->count;
  if (!found->offset) return;
  uint64_t used = dsm_log_read_sealed(log, segment, &copy->used);
  if (log->status == DSM_OK && used < DSM_LIVE_ONE)
    dsm_log_corrupt(log, "the count of live slots would become negative", segment, used,
                    self->stripe);
  bool last = used < 2 * DSM_LIVE_ONE;
  dsm_log_once(log, segment, found->slot, DSM_SLOT_TOMBSTONE);
  if (!last) dsm_log_once_sealed(log, segment, &copy->used, used - DSM_LIVE_ONE);
  if (last) {
    dsm_log_set_sealed(log, segment, &copy->table, 0);
    dsm_log_set_sealed(log, segment, &copy->used, 0);
  }
  dsm_log_once_sealed(log, segment, &copy->gen, self->gen);
  dsm_change_free(self, log, replica);
  if (last) dsm_table_drop(log, node, self->stripe);
  dsm_slab_finish(log, node, self->stripe);
  if (last) dsm_slab_free_spare(log, node, self->stripe);
}

dsm_status dsm_delete_locked(dsm_change *self) {
  DSM_TRY(dsm_change_next(self));
  dsm_log log = dsm_stripe_log(self->call, self->stripe);
  for (uint32_t i = self->replicas; i-- > 0;) list_delete(self, &log, i);
  if (self->found[0].header.codec != DSM_CODEC_ABSENT) dsm_change_count(self, &log, -1);
  return dsm_log_commit(&log);
}

dsm_status dsm_erase(dsm_call *call, uint32_t stripe, unsigned node, const dsm_key *key) {
  dsm_change self = {.call = call,
                     .key = key,
                     .stripe = stripe,
                     .replicas = 1,
                     .route = {.count = 1, .nodes = {(uint8_t)node}},
                     .copies = true};
  DSM_TRY(dsm_change_find(&self));
  if (!self.found[0].offset) return DSM_OK;
  DSM_TRY(dsm_change_next(&self));
  dsm_log log = dsm_stripe_log(call, stripe);
  list_delete(&self, &log, 0);
  DSM_TRY(dsm_log_commit(&log));
  return dsm_stripe_release_reserved(call, stripe, node);
}
