/* Stores each link as two words of settings and the time until which a bandwidth limit keeps it
 * busy.
 */
#include "link.h"

#include "../base/hash.h"
#include "../mem/backing.h"

static dsm_link_shm *at(const dsm_space *space, unsigned from, unsigned to) {
  return dsm_space_links(space) + from * DSM_NODES_MAX + to;
}

dsm_link dsm_link_get(const dsm_space *space, unsigned from, unsigned to) {
  if (dsm_links_clean(space)) return (dsm_link){0};
  const dsm_link_shm *link = at(space, from, to);
  uint64_t times = dsm_load_acquire_u64(&link->times), rates = dsm_load_acquire_u64(&link->rates);
  return (dsm_link){.delay_us = (uint32_t)times & 0x3FFFFFFF,
                    .jitter_us = (uint32_t)(times >> 30) & 0x3FFFFFFF,
                    .cut = times >> 63,
                    .kib_per_s = (uint32_t)rates,
                    .loss = (uint16_t)(rates >> 32),
                    .repeat = (uint16_t)(rates >> 48)};
}

dsm_status dsm_link_set(dsm_call *call, unsigned from, unsigned to, const dsm_link *link) {
  const dsm_space *space = call->space;
  uint64_t bytes = (uint64_t)DSM_NODES_MAX * DSM_NODES_MAX * sizeof(dsm_link_shm);
  DSM_TRY(dsm_backing_acquire(call, &space->control, space->layout.links, bytes));
  dsm_link_shm *word = at(space, from, to);
  dsm_store_release_u64(&word->rates, link->kib_per_s | (uint64_t)link->loss << 32 |
                                          (uint64_t)link->repeat << 48);
  dsm_store_release_u64(&word->times, link->delay_us | (uint64_t)link->jitter_us << 30 |
                                          (uint64_t)link->cut << 63);
  dsm_store_release_u32(&dsm_space_control(space)->linked, 1);
  return DSM_OK;
}

void dsm_link_heal(const dsm_space *space) {
  if (dsm_links_clean(space)) return;
  for (unsigned i = 0; i < DSM_NODES_MAX * DSM_NODES_MAX; i++) {
    dsm_link_shm *link = dsm_space_links(space) + i;
    dsm_store_release_u64(&link->times, 0);
    dsm_store_release_u64(&link->rates, 0);
    dsm_store_release_u64(&link->busy_ns, 0);
  }
  dsm_store_release_u32(&dsm_space_control(space)->linked, 0);
}

bool dsm_link_passed(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                     uint64_t draw, uint64_t *due_ns) {
  if (dsm_links_clean(space) || from == to) return true;
  dsm_link link = dsm_link_get(space, from, to);
  if (link.cut) return false;
  uint64_t now = dsm_os_monotonic_ns(), due = written_ns + link.delay_us * 1000ull;
  if (link.jitter_us) due += dsm_hash64(&draw, sizeof draw, 0) % (link.jitter_us * 1000ull);
  uint64_t busy = dsm_load_relaxed_u64(&at(space, from, to)->busy_ns);
  if (link.kib_per_s && busy > due) due = busy;
  if (due <= now) return true;
  if (due < *due_ns) *due_ns = due;
  return false;
}

bool dsm_link_transmitted(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                          uint64_t draw, uint64_t bytes, uint64_t *due_ns) {
  uint64_t kib_per_s = dsm_link_get(space, from, to).kib_per_s;
  if (!kib_per_s) return dsm_link_passed(space, from, to, written_ns, draw, due_ns);
  dsm_atomic_u64 *busy = &at(space, from, to)->busy_ns;
  uint64_t sent_ns = dsm_load_relaxed_u64(busy);
  if (sent_ns < written_ns) sent_ns = written_ns;
  sent_ns += bytes * 1000000000ull / (kib_per_s * 1024);
  if (!dsm_link_passed(space, from, to, sent_ns, draw, due_ns)) return false;
  dsm_store_relaxed_u64(busy, sent_ns);
  return true;
}

void dsm_link_used(const dsm_space *space, unsigned from, unsigned to, uint64_t bytes) {
  if (dsm_links_clean(space) || from == to) return;
  dsm_link link = dsm_link_get(space, from, to);
  if (!link.kib_per_s) return;
  uint64_t now = dsm_os_monotonic_ns();
  dsm_atomic_u64 *busy = &at(space, from, to)->busy_ns;
  uint64_t from_ns = dsm_load_relaxed_u64(busy);
  if (from_ns < now) from_ns = now;
  dsm_store_relaxed_u64(busy, from_ns + bytes * 1000000000ull / (link.kib_per_s * 1024ull));
}
