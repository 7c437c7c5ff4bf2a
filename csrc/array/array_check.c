/* Checks the copies, sessions and tiles of one array. */
#include "array_check.h"

#include "array_directory.h"
#include "array_phase.h"
#include "page_diff.h"

typedef struct check {
  dsm_call *call;
  const dsm_array *array;
  bool repair;
  dsm_check_callback *on_fault;
  void *context;
  dsm_check_report *report;
} check;

static void problem(const check *self, const char *what, uint64_t left, uint64_t right) {
  dsm_fault fault = {.what = what, .node = -1, .stripe = -1, .left = left, .right = right};
  self->report->problems++;
  self->on_fault(self->context, &fault);
}

static void report_repair(const check *self, const char *what) {
  dsm_fault finding = {.what = what, .node = -1, .stripe = -1, .repaired = true};
  self->report->repaired++;
  self->on_fault(self->context, &finding);
}

/* Returns false if the primary must not be accessed. */
static bool check_files(const check *self) {
  const dsm_array *array = self->array;
  for (uint32_t copy = 0; copy < array->geometry.copies; copy++) {
    bool there = array->segments[copy].base != NULL;
    if (!there) {
      problem(self, "the file of an array replica is missing or truncated", copy, array->number);
    } else if (dsm_array_valid(self->call, array, copy) != DSM_OK) {
      const dsm_fault *fault = &self->call->fault;
      problem(self, fault->what, fault->left, fault->right);
    } else if (array->unnamed >> copy & 1) {
      problem(self, "the file of an array replica was unlinked", copy, array->number);
    } else if (array->lost >> copy & 1) {
      problem(self, "the file of an array replica belongs to another array", copy, array->number);
    }
  }
  return dsm_array_usable(array, 0) && dsm_array_valid(self->call, array, 0) == DSM_OK;
}

/* The state of a session with a corrupt phase is unknown, so the primary's contents win. */
static void repair_session(const check *self, uint32_t session) {
  const dsm_array *array = self->array;
  dsm_array_replicate(array);
  if (array->geometry.tile_count)
    dsm_array_release(array, session, 0, array->geometry.tile_count - 1);
  report_repair(self, "closed the open block and retained the primary's contents");
}

static void check_sessions(const check *self) {
  for (uint32_t i = 0; i < dsm_array_sessions(self->array); i++) {
    uint64_t state;
    dsm_os_process process;
    dsm_atomic_u64 *owner = &dsm_array_session(self->array, i)->owner;
    uint64_t seen = dsm_load_acquire_u64(owner);
    bool alive = dsm_array_alive(self->call->space, seen, &process);
    bool sound = dsm_array_phase_read(self->array, i, &state) != DSM_ARRAY_PHASES;
    if (sound && !alive) sound = dsm_array_replay(self->call, self->array, i) == DSM_OK;
    if (sound) continue;
    problem(self, "the state of an open array block is corrupt", i, state);
    if (self->repair && (!alive || seen == dsm_array_self(self->call->space)))
      repair_session(self, i);
  }
}

static void check_words(const check *self, uint64_t tile) {
  const dsm_array *array = self->array;
  dsm_array_tile_shm *words = dsm_array_tile(array, tile);
  bool ok;
  uint32_t holder = dsm_array_holder(array, tile);
  if (holder > DSM_ARRAY_SESSIONS) {
    problem(self, "a tile's lock has an invalid holder", tile, holder);
    if (self->repair) {
      dsm_store_seq_cst_u32(&words->lock, 0);
      dsm_os_word_wake(&words->lock, UINT32_MAX);
      report_repair(self, "released a tile's lock");
    }
  }
  uint64_t raw = dsm_load_acquire_u64(&words->sequence);
  dsm_unseal(raw, dsm_array_tile_salt(array, tile), &ok);
  if (ok || dsm_load_acquire_u64(&words->sequence) != raw) return;
  problem(self, "a tile's sequence number is corrupt", tile, raw);
  if (!self->repair) return;
  uint64_t sequence = (dsm_array_sequence_max(array) | 1) + 1;
  dsm_store_seq_cst_u64(&words->sequence, dsm_seal(sequence, dsm_array_tile_salt(array, tile)));
  report_repair(self, "reset a tile's sequence number");
}

static bool is_equal(const dsm_array *array, uint32_t one, uint32_t other, uint64_t low,
                     uint64_t bytes) {
  return dsm_page_diff_count(dsm_array_data(array, one) + low, dsm_array_data(array, other) + low,
                             bytes) == 0;
}

/* The authoritative copy: one that another copy agrees with, or else the primary. */
static uint32_t find_right(const dsm_array *array, uint64_t low, uint64_t bytes) {
  for (uint32_t one = 0; one < array->geometry.replicas; one++)
    for (uint32_t other = one + 1; other < array->geometry.replicas; other++)
      if (dsm_array_usable(array, one) && dsm_array_usable(array, other) &&
          is_equal(array, one, other, low, bytes))
        return one;
  return 0;
}

static void check_copies(const check *self, uint64_t tile) {
  const dsm_array *array = self->array;
  uint64_t low = tile * array->geometry.tile_bytes, high = low + array->geometry.tile_bytes;
  if (high > array->geometry.data_bytes) high = array->geometry.data_bytes;
  dsm_array_block block = dsm_array_block_make(array, low, high);
  dsm_call brief = dsm_call_make(self->call->space, 0);
  block.excludes_only = self->repair;
  bool ours = self->repair ? dsm_array_write_begin(&brief, array, &block) == DSM_OK
                           : dsm_array_read_begin(&brief, array, &block) == DSM_OK;
  uint32_t right = ours ? find_right(array, low, high - low) : 0;
  for (uint32_t copy = 0; ours && copy < array->geometry.replicas; copy++) {
    if (copy == right || !dsm_array_usable(array, copy) ||
        is_equal(array, copy, right, low, high - low))
      continue;
    problem(self,
            copy ? "a tile's backup differs from the other replicas"
                 : "a tile's primary differs from its backups",
            tile, low);
    if (!self->repair) continue;
    dsm_page_diff_copy(dsm_array_data(array, copy) + low, dsm_array_data(array, right) + low,
                       high - low);
    report_repair(self, "resynchronized a tile's replicas");
  }
  dsm_array_cancel(array, &block);
}

dsm_status dsm_array_check(dsm_call *call, const dsm_array *array, bool repair,
                           dsm_check_callback *on_fault, void *context, dsm_check_report *report) {
  check self = {call, array, repair, on_fault, context, report};
  if (!check_files(&self)) return DSM_OK;
  check_sessions(&self);
  bool compares = array->geometry.replicas > 1 && !dsm_array_is_raw(array);
  for (uint64_t tile = 0; tile < array->geometry.tile_count; tile++) {
    check_words(&self, tile);
    if (compares) check_copies(&self, tile);
  }
  return DSM_OK;
}
