/* Fills one slab after another at each replica. */
#include "bulk.h"

#include "stripe.h"
#include "summary.h"
#include "table_growth.h"

/* The caller has usually sized the table, so only an extreme probe shows that it is too small. */
#define LONG_PROBE_SLOTS 1024u

static dsm_stripe_copy_shm *copy_of(const dsm_bulk *self, uint32_t replica) {
  return dsm_space_stripe_copy(self->call->space, self->route.nodes[replica], self->stripe);
}

static dsm_status read_gen(dsm_bulk *self) {
  for (uint32_t i = 0; i < self->route.count; i++) {
    uint64_t gen;
    DSM_TRY(dsm_stripe_gen(self->call, self->route.nodes[i], self->stripe, &gen));
    if (gen > self->gen) self->gen = gen;
  }
  return DSM_OK;
}

static dsm_status read_copy(dsm_bulk *self, uint32_t replica) {
  dsm_bulk_copy *copy = &self->copies[replica];
  unsigned node = self->route.nodes[replica];
  DSM_TRY(dsm_table_read(self->call, node, self->stripe, &copy->table));
  DSM_TRY(dsm_sealed_read(self->call, node + 1, &copy_of(self, replica)->used, &copy->used));
  DSM_TRY(read_gen(self));
  copy->is_read = true;
  return DSM_OK;
}

/* Stores the copy's private state. */
static dsm_status commit_copy(dsm_bulk *self, uint32_t replica) {
  dsm_bulk_copy *copy = &self->copies[replica];
  unsigned node = self->route.nodes[replica];
  if (!copy->slab.page) return DSM_OK;
  dsm_sealed_store(self->call->space, node + 1, &copy_of(self, replica)->used, copy->used);
  dsm_sealed_store(self->call->space, node + 1, &copy_of(self, replica)->gen, self->gen);
  dsm_log log = dsm_stripe_log(self->call, self->stripe);
  log.touched[log.touched_count++] = copy->slab;
  copy->slab.page = 0;
  dsm_slab_finish(&log, node, self->stripe);
  return dsm_log_commit(&log);
}

static dsm_status open_slab(dsm_bulk *self, uint32_t replica, uint64_t bytes) {
  dsm_bulk_copy *copy = &self->copies[replica];
  unsigned node = self->route.nodes[replica];
  uint64_t page;
  DSM_TRY(commit_copy(self, replica));
  DSM_TRY(dsm_stripe_reserve_extent(self->call, node, self->stripe, bytes, &page));
  dsm_log log = dsm_stripe_log(self->call, self->stripe);
  uint64_t offset = dsm_slab_take(&log, node, self->stripe, bytes, page);
  DSM_TRY(dsm_log_commit(&log));
  copy->slab = log.touched[0];
  copy->slab.bits &= ~dsm_slab_mask(&copy->slab, offset, bytes); /* until dsm_bulk_put */
  unsigned fit = dsm_fit_of(copy->slab.wide, (unsigned)bytes);
  copy->bytes_min = fit == DSM_FIT_NONE ? 0 : dsm_fit_bytes(fit);
  return DSM_OK;
}

static bool suits_slab(const dsm_bulk_copy *copy, uint64_t bytes) {
  const dsm_slab *slab = &copy->slab;
  return slab->page && slab->wide == dsm_slab_is_wide(bytes) && bytes >= copy->bytes_min &&
         dsm_slab_free_runs(slab, dsm_slab_units(slab, bytes));
}

static dsm_status reserve_slot(dsm_bulk *self, uint32_t replica, const dsm_key *key) {
  dsm_bulk_copy *copy = &self->copies[replica];
  unsigned node = self->route.nodes[replica];
  if (DSM_UNLIKELY(!copy->is_read)) DSM_TRY(read_copy(self, replica));
  DSM_TRY(dsm_table_probe(self->call, node, self->stripe, &copy->table, key, &copy->found));
  if (copy->found.offset) return DSM_VERSION_CONFLICT;
  uint32_t home = dsm_slot_home(key->hash, copy->table.capacity);
  bool moved, has_space = copy->used % DSM_LIVE_ONE < dsm_table_usable(&copy->table);
  if (DSM_LIKELY(has_space &&
                 dsm_table_distance(&copy->table, home, copy->found.slot) < LONG_PROBE_SLOTS))
    return DSM_OK;
  DSM_TRY(commit_copy(self, replica));
  DSM_TRY(has_space ? dsm_table_spread(self->call, node, self->stripe, &moved)
                    : dsm_table_reserve(self->call, node, self->stripe, 1, &moved));
  DSM_TRY(read_copy(self, replica));
  return dsm_table_probe(self->call, node, self->stripe, &copy->table, key, &copy->found);
}

dsm_status dsm_bulk_reserve(dsm_bulk *self, const dsm_key *key, const dsm_new_object *object,
                            uint32_t replicas) {
  for (uint32_t i = 0; i < replicas && i < self->route.count; i++) {
    DSM_TRY(reserve_slot(self, i, key));
    if (!suits_slab(&self->copies[i], object->bytes)) DSM_TRY(open_slab(self, i, object->bytes));
  }
  return DSM_OK;
}

/* A corrupt summary is left to the repair. */
static void count_object(const dsm_bulk *self, const dsm_key *key, uint8_t codec) {
  const dsm_space *space = self->call->space;
  bool ok;
  uint64_t summary = dsm_summary_read(space, key->region, self->stripe, &ok);
  uint64_t count = dsm_summary_count(summary) + (codec != DSM_CODEC_ABSENT);
  uint64_t marks = dsm_summary_marks(summary) | dsm_marks_of_object(key->hash, codec);
  if (ok) dsm_summary_store(space, key->region, self->stripe, dsm_summary_make(count, marks));
}

void dsm_bulk_put(dsm_bulk *self, const dsm_key *key, const dsm_value *value,
                  dsm_new_object *object, uint64_t version, uint32_t replicas) {
  self->gen = (version > self->gen ? version : self->gen) + 1;
  for (uint32_t i = 0; i < replicas && i < self->route.count; i++) {
    dsm_bulk_copy *copy = &self->copies[i];
    uint64_t offset = dsm_slab_allocate(&copy->slab, object->bytes);
    dsm_object_shm *target = dsm_object_at(self->call->space, self->route.nodes[i], offset);
    copy->slab.taken = (uint16_t)object->bytes;
    dsm_new_object_write(object, key, value, version, target);
    dsm_store_release_u64(&target->version, version);
    dsm_store_release_u64(copy->found.slot, dsm_slot_make(offset, key));
    copy->used += dsm_found_insertion(&copy->found);
  }
  count_object(self, key, value->codec);
}

dsm_status dsm_bulk_flush(dsm_bulk *self) {
  dsm_status status = DSM_OK;
  for (uint32_t i = 0; i < DSM_REPLICAS_MAX; i++) {
    if (status == DSM_OK) status = commit_copy(self, i);
    self->copies[i].is_read = false;
  }
  return status;
}
