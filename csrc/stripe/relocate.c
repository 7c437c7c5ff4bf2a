/* Allocates outside a window, and moves extents there. */
#include "relocate.h"

#include "new_object.h"
#include "stripe.h"

#define SLAB_STEPS 16u   /* slabs tried per list */
#define NEW_SLAB_LIVE 2u /* a new slab is short, because few extents may follow */

static dsm_stripe_copy_shm *copy_of(const dsm_relocation *self) {
  return dsm_space_stripe_copy(self->call->space, self->window->node, self->stripe);
}

static dsm_status commit(const dsm_relocation *self, dsm_log *log) {
  DSM_TRY(dsm_log_commit(log));
  return dsm_stripe_release_reserved(self->call, self->stripe, self->window->node);
}

dsm_status dsm_release_spare(const dsm_relocation *self) {
  unsigned node = self->window->node;
  dsm_log log = dsm_stripe_log(self->call, self->stripe);
  uint64_t spare = dsm_log_get_sealed(&log, node + 1, &copy_of(self)->spare);
  if (!dsm_window_overlaps(self->window, spare, 1)) return log.status;
  dsm_slab_free_spare(&log, node, self->stripe);
  return commit(self, &log);
}

static dsm_status reserve_run(const dsm_relocation *self, dsm_run_kind kind, uint64_t pages) {
  dsm_lock_shm *lock = dsm_space_lock(self->call->space, self->stripe);
  DSM_TRY(dsm_stripe_release_reserved(self->call, self->stripe, self->window->node));
  dsm_fetch_or_acq_rel_u32(&lock->pending, DSM_PENDING_RELEASE);
  return dsm_arena_take_outside(self->call, self->window, self->may_grow, self->stripe, kind, pages,
                                &copy_of(self)->reserved);
}

/* The fullest slab outside the window that has space for the extent, or 0. */
static uint64_t find_slab(const dsm_relocation *self, dsm_log *log, uint64_t bytes) {
  unsigned node = self->window->node;
  bool wide = dsm_slab_is_wide(bytes);
  unsigned own = dsm_fit_of(wide, (unsigned)bytes);
  for (unsigned fit = own == DSM_FIT_NONE ? dsm_fit_first(wide) : own; fit < dsm_fit_end(wide);
       fit++) {
    uint64_t page = dsm_log_read_sealed(log, node + 1, &copy_of(self)->partial[fit]);
    for (unsigned step = 0; page && step < SLAB_STEPS; step++) {
      dsm_slab slab;
      if (!dsm_slab_read(log, node, self->stripe, page, &slab)) return 0;
      if (!dsm_window_overlaps(self->window, page, slab.pages) &&
          dsm_slab_free_runs(&slab, dsm_slab_units(&slab, bytes)))
        return page;
      page = dsm_slab_next(log, node, page);
    }
  }
  return 0;
}

/* As dsm_stripe_reserve_extent. */
static dsm_status reserve_extent(const dsm_relocation *self, uint64_t bytes, uint64_t *slab) {
  dsm_log log = dsm_stripe_log(self->call, self->stripe);
  *slab = find_slab(self, &log, bytes);
  if (log.status != DSM_OK || *slab) return log.status;
  if (dsm_slab_is_wide(bytes)) {
    dsm_status status =
        reserve_run(self, DSM_RUN_SLAB, dsm_slab_choose_pages(bytes, NEW_SLAB_LIVE));
    return status == DSM_STORE_FULL ? reserve_run(self, DSM_RUN_SLAB, dsm_slab_least_pages(bytes))
                                    : status;
  }
  dsm_atomic_u64 *spare = &copy_of(self)->spare;
  DSM_TRY(dsm_release_spare(self));
  if (dsm_log_read_sealed(&log, self->window->node + 1, spare) || log.status != DSM_OK)
    return log.status;
  return dsm_arena_take_outside(self->call, self->window, self->may_grow, self->stripe,
                                DSM_RUN_SLAB, 1, spare);
}

/* Allocates the new place as the first part of the log. `kind` is DSM_RUN_SLAB for an extent. */
static dsm_status allocate(const dsm_relocation *self, dsm_log *log, dsm_run_kind kind,
                           uint64_t bytes, uint64_t *offset) {
  unsigned node = self->window->node;
  uint64_t slab = 0, pages = (bytes + DSM_ARENA_PAGE_BYTES - 1) / DSM_ARENA_PAGE_BYTES;
  DSM_TRY(kind == DSM_RUN_SLAB ? reserve_extent(self, bytes, &slab)
                               : reserve_run(self, kind, pages));
  *log = dsm_stripe_log(self->call, self->stripe);
  *offset = kind == DSM_RUN_SLAB ? dsm_slab_take(log, node, self->stripe, bytes, slab)
                                 : dsm_stripe_take_run(log, node, self->stripe);
  return log->status;
}

static void list_generation(const dsm_relocation *self, dsm_log *log) {
  unsigned segment = self->window->node + 1;
  dsm_atomic_u64 *gen = &copy_of(self)->gen;
  dsm_log_set_sealed(log, segment, gen, dsm_log_get_sealed(log, segment, gen) + 1);
}

dsm_status dsm_relocate_object(const dsm_relocation *self, const dsm_found *found,
                               const dsm_key *key) {
  const dsm_space *space = self->call->space;
  unsigned node = self->window->node;
  dsm_change change = {.call = self->call,
                       .key = key,
                       .stripe = self->stripe,
                       .replicas = 1,
                       .route = {.count = 1, .nodes = {(uint8_t)node}},
                       .found = {*found}};
  dsm_new_object wanted = dsm_new_object_of(&found->header);
  dsm_run_kind kind = wanted.flags & DSM_OBJECT_ALIGNED ? DSM_RUN_VALUE : DSM_RUN_SLAB;
  dsm_log log;
  uint64_t offset;
  DSM_TRY(dsm_change_verify(&change, 0));
  DSM_TRY(allocate(self, &log, kind, wanted.bytes, &offset));
  dsm_object_shm *object = dsm_object_at(space, node, offset);
  dsm_new_object_copy(&wanted, dsm_object_at(space, node, found->offset), object);
  dsm_log_set(&log, node + 1, &object->version, found->header.version);
  dsm_log_set(&log, node + 1, found->slot,
              found->slot_word - found->offset / DSM_ALLOC_UNIT_BYTES +
                  offset / DSM_ALLOC_UNIT_BYTES);
  list_generation(self, &log);
  dsm_change_free(&change, &log, 0);
  dsm_slab_finish(&log, node, self->stripe);
  DSM_TRY(commit(self, &log));
  if (wanted.flags & DSM_OBJECT_LAZY) dsm_stripe_defer_checksum(space, node, self->stripe);
  return DSM_OK;
}

dsm_status dsm_relocate_table(const dsm_relocation *self) {
  unsigned node = self->window->node;
  dsm_table table;
  dsm_log log;
  uint64_t offset;
  DSM_TRY(dsm_table_read(self->call, node, self->stripe, &table));
  if (!table.slots || !dsm_window_contains(self->window, table.offset)) return DSM_OK;
  uint64_t bytes = dsm_table_bytes(table.size);
  dsm_run_kind kind = bytes <= DSM_SMALL_BYTES_MAX ? DSM_RUN_SLAB : DSM_RUN_TABLE;
  DSM_TRY(allocate(self, &log, kind, bytes, &offset));
  dsm_atomic_u64 *mark = (dsm_atomic_u64 *)(void *)(self->call->space->nodes[node].base + offset);
  dsm_fence_release(); /* as in a put: readers may still be reading the old contents */
  dsm_store_relaxed_u64(mark, 0);
  for (uint32_t i = 0; i < table.capacity; i++)
    dsm_store_relaxed_u64(&mark[1 + i], dsm_load_relaxed_u64(&table.slots[i]));
  dsm_log_set_sealed(&log, node + 1, mark, (uint64_t)self->stripe << 8 | table.size);
  dsm_log_set_sealed(&log, node + 1, &copy_of(self)->table,
                     offset / DSM_ALLOC_UNIT_BYTES << 6 | table.size);
  list_generation(self, &log);
  if (kind == DSM_RUN_SLAB) {
    dsm_slab_free(&log, node, self->stripe, table.offset, bytes);
  } else {
    dsm_log_set(&log, node + 1, table.slots - 1, 0);
    dsm_slab_retire(&log, node, self->stripe, table.offset / DSM_ARENA_PAGE_BYTES);
  }
  dsm_slab_finish(&log, node, self->stripe);
  return commit(self, &log);
}
