/* Measures the objects of all stripes. */
#include "census.h"

#include "../mem/region_record.h"
#include "../stripe/route.h"

#define REGION_TAGS 256u

/* The sample of the small objects that have one region tag. */
typedef struct sample {
  uint64_t covered; /* the objects up to the latest one that was read */
  uint64_t passed;  /* the objects since then */
  bool is_exact;
} sample;

/* Returns the number of objects for which this one stands, or 0 to skip it. */
static uint64_t weigh(sample *self, uint64_t offset) {
  if (self->is_exact || offset % DSM_ARENA_PAGE_BYTES == 0) return 1;
  uint64_t weight = ++self->passed;
  if (weight * DSM_CENSUS_EXACT_OBJECTS <= self->covered) return 0;
  self->covered += weight;
  self->passed = 0;
  return weight;
}

static void add_object(const dsm_space *space, const dsm_route *route, uint64_t slot,
                       uint64_t weight, dsm_census *census) {
  dsm_header header;
  uint32_t record;
  if (!dsm_object_live(space, route->nodes[0], dsm_slot_offset(slot), &header)) return;
  dsm_key key = dsm_object_key(space, route->nodes[0], dsm_slot_offset(slot), &header);
  if (!dsm_slot_matches(slot, &key) || key.region >= census->regions) return;
  const dsm_region_shm *region = dsm_region_record(space, key.region);
  if (!region) return;
  uint64_t replicas = region->replicas < route->count ? region->replicas : route->count;
  uint64_t bytes = (header.value_offset + header.value_bytes) * replicas * weight;
  census->region_bytes[key.region] += bytes;
  if (!census->itemized[key.region] || key.length < sizeof record) return;
  dsm_copy_out(&record, key.bytes, sizeof record);
  if (record < census->records) census->record_bytes[record] += bytes;
}

static void add_stripe(dsm_call *call, uint32_t stripe, sample *samples, dsm_census *census) {
  dsm_route route;
  dsm_table table;
  const dsm_space *space = call->space;
  if (dsm_route_read(call, stripe, &route) != DSM_OK) return;
  const dsm_atomic_u64 *current = &dsm_space_stripe_copy(space, route.nodes[0], stripe)->table;
  uint64_t word = dsm_load_acquire_u64(current);
  if (!dsm_table_decode(space, route.nodes[0], stripe, word, &table) || !table.slots) return;
  for (uint32_t i = 0; i < table.capacity; i++) {
    uint64_t slot = dsm_load_acquire_u64(&table.slots[i]);
    if (slot <= DSM_SLOT_TOMBSTONE) continue;
    uint64_t weight = weigh(&samples[dsm_slot_region_tag(slot)], dsm_slot_offset(slot));
    if (weight == 0) continue;
    if (dsm_load_acquire_u64(current) != word) return; /* the table's memory may be in reuse */
    add_object(space, &route, slot, weight, census);
  }
}

void dsm_census_take(dsm_call *call, dsm_census *census) {
  sample samples[REGION_TAGS] = {0};
  for (uint32_t region = 0; region < census->regions; region++)
    if (census->itemized[region]) samples[dsm_region_tag((uint16_t)region)].is_exact = true;
  for (uint32_t stripe = 0; stripe < call->space->stripe_count; stripe++)
    add_stripe(call, stripe, samples, census);
}
