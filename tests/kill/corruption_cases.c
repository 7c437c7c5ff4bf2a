/* Regression cases. Each is a mutation that once caused a wrong value or the loss of a neighbor. */
#include <string.h>

#include "../../csrc/mem/arena.h"
#include "../../csrc/object/check.h"
#include "../../csrc/object/scan.h"
#include "../../csrc/stripe/stripe.h"
#include "corruption_cases.h"

/* A key's slot and object at its primary. */
typedef struct place {
  unsigned node;
  uint32_t stripe;
  dsm_found found;
} place;

static place find(const corruption_world *world, dsm_call *call, uint32_t index) {
  dsm_key key = corruption_key(world, index);
  place at = {.stripe = dsm_key_stripe(call->space, key.hash)};
  dsm_route route;
  uint64_t word = dsm_load_acquire_u64(dsm_space_route(call->space, at.stripe));
  if (!dsm_route_unseal(call->space, word, at.stripe, &route)) give_up("route");
  at.node = route.nodes[0];
  if (dsm_table_find(call, at.node, at.stripe, &key, &at.found) != DSM_OK) give_up("find");
  return at;
}

static dsm_object_shm *object_of(const dsm_call *call, const place *at) {
  return dsm_object_at(call->space, at->node, at->found.offset);
}

static dsm_status remove_key(const corruption_world *world, dsm_call *call, uint32_t index) {
  uint64_t version;
  dsm_key key = corruption_key(world, index);
  return dsm_delete(call, &key, (dsm_condition){2, DSM_ANY_VERSION}, &version);
}

static dsm_status look_up(const corruption_world *world, dsm_call *call, uint32_t index) {
  dsm_read read;
  dsm_key key = corruption_key(world, index);
  return dsm_read_begin(call, &key, &read);
}

/* True if all keys but one have their values from the image. */
static bool others_hold(corruption_world *world, dsm_call *call, uint32_t but) {
  static uint8_t found[CORRUPTION_VALUE_BYTES_MAX], wanted[CORRUPTION_VALUE_BYTES_MAX];
  for (uint32_t index = 0; index < CORRUPTION_KEYS; index++) {
    const corruption_item *item = &world->images[0].items[index];
    dsm_read read;
    dsm_key key = corruption_key(world, index);
    if (index == but) continue;
    corruption_value(index, item, wanted);
    if (dsm_read_begin(call, &key, &read) != DSM_OK || read.header.value_bytes != item->length ||
        dsm_read_copy(call, &read, found) != DSM_OK || memcmp(found, wanted, item->length) != 0)
      return false;
  }
  return true;
}

static bool all_hold(corruption_world *world, dsm_call *call) {
  return others_hold(world, call, UINT32_MAX);
}

/* A zeroed slot in front of a key: put and delete of the key must not bring its old value back. */
static const char *zeroed_slot(corruption_world *world, dsm_call *call) {
  for (uint32_t key = 0; key < CORRUPTION_KEYS; key++) {
    dsm_key name = corruption_key(world, key);
    dsm_table table;
    place at = find(world, call, key);
    if (dsm_table_read(call, at.node, at.stripe, &table) != DSM_OK) return "no table";
    dsm_atomic_u64 *home = &table.slots[dsm_slot_home(name.hash, table.capacity)];
    if (home == at.found.slot) continue; /* nothing precedes it */
    dsm_store_relaxed_u64(home, 0);
    corruption_item item = {true, 7, 64, 1};
    if (corruption_put(world, call, key, &item, DSM_ANY_VERSION) != DSM_OK) return "put refused";
    if (remove_key(world, call, key) != DSM_OK) return "delete refused";
    return look_up(world, call, key) == DSM_NOT_FOUND ? NULL : "a deleted key came back";
  }
  return "no key lies behind another";
}

/* A flipped bit in the flags of a small object: its slab, full of others, is not given away. */
static const char *flag_of_a_neighbour(corruption_world *world, dsm_call *call) {
  place at = find(world, call, 0);
  dsm_object_shm *object = object_of(call, &at);
  dsm_store_relaxed_u64(&object->shape,
                        dsm_load_relaxed_u64(&object->shape) ^ (uint64_t)DSM_OBJECT_ALIGNED << 48);
  corruption_item item = {true, 7, 64, 1};
  if (corruption_put(world, call, 0, &item, DSM_ANY_VERSION) != DSM_OK)
    return "a put over the damaged object was refused";
  dsm_run run;
  if (dsm_run_read(call, at.node, at.found.offset / DSM_ARENA_PAGE_BYTES, &run) != DSM_OK ||
      run.kind != DSM_RUN_SLAB)
    return "the slab of the damaged object was given away";
  return others_hold(world, call, 0) ? NULL : "a neighbour was damaged";
}

/* A length of gigabytes must be rejected. */
static const char *long_length(corruption_world *world, dsm_call *call) {
  place at = find(world, call, 0);
  dsm_object_shm *object = object_of(call, &at);
  dsm_store_relaxed_u64(&object->shape, dsm_load_relaxed_u64(&object->shape) ^ 1ull << 17);
  return all_hold(world, call) ? NULL : "a damaged length was not repaired";
}

/* A flipped bit in the length: a put over the object must not free its neighbours' memory. */
static const char *length_over_neighbours(corruption_world *world, dsm_call *call) {
  place at = find(world, call, 0);
  dsm_object_shm *object = object_of(call, &at);
  dsm_store_relaxed_u64(&object->shape, dsm_load_relaxed_u64(&object->shape) ^ 128);
  corruption_item item = {true, 7, 64, 1};
  if (corruption_put(world, call, 0, &item, DSM_ANY_VERSION) != DSM_OK) return "a put was refused";
  if (!others_hold(world, call, 0)) return "a put believed a damaged length";
  at = find(world, call, 0);
  object = object_of(call, &at);
  dsm_store_relaxed_u64(&object->shape, dsm_load_relaxed_u64(&object->shape) ^ 128);
  if (remove_key(world, call, 0) != DSM_OK) return "a delete was refused";
  return others_hold(world, call, 0) ? NULL : "a delete believed a damaged length";
}

/* A slot that names the run of an older value of its key, pinned and in limbo. */
static const char *slot_to_limbo(corruption_world *world, dsm_call *call) {
  place at = find(world, call, world->view_key);
  dsm_key key = corruption_key(world, world->view_key);
  dsm_store_relaxed_u64(at.found.slot, dsm_slot_make(world->view.offset, &key));
  return all_hold(world, call) ? NULL : "an older value was found";
}

/* A flipped bit in the region of an object must not hide the key from scans of its own region. */
static const char *region_of_a_key(corruption_world *world, dsm_call *call) {
  static uint8_t buffer[16384];
  place at = find(world, call, 0);
  dsm_object_shm *object = object_of(call, &at);
  uint64_t used;
  dsm_store_relaxed_u64(&object->binding, dsm_load_relaxed_u64(&object->binding) ^ 1ull << 20);
  dsm_status status =
      dsm_scan_stripe(call, (uint16_t)world->regions[0], at.stripe, buffer, sizeof buffer, &used);
  const char *name = world->keys[0];
  for (uint64_t i = 0; status == DSM_OK && i + strlen(name) <= used; i++)
    if (memcmp(buffer + i, name, strlen(name)) == 0) return NULL;
  return "a scan missed a key without a word";
}

/* An add and a conditional put on an object with a flipped codec both report corruption, not a
 * mistake of the caller. */
static const char *codec_of_a_counter(corruption_world *world, dsm_call *call) {
  place at = find(world, call, 1);
  dsm_object_shm *object = object_of(call, &at);
  uint64_t version;
  int64_t result;
  dsm_key key = corruption_key(world, 1);
  dsm_store_relaxed_u64(&object->shape, dsm_load_relaxed_u64(&object->shape) ^ 2ull << 40);
  if (dsm_add(call, &key, 1, 2, &result, &version) != DSM_OK)
    return "add blames the type of a damaged counter";
  if (result != world->images[0].items[1].tag + 1) return "add went on from another number";
  at = find(world, call, 1);
  object = object_of(call, &at);
  dsm_store_relaxed_u64(&object->version, dsm_load_relaxed_u64(&object->version) ^ 4);
  corruption_item item = {true, 7, 64, 1};
  return corruption_put(world, call, 1, &item, version) == DSM_OK
             ? NULL
             : "a conditional put believes a damaged header";
}

/* A control header that looks uninitialized must not hide the cluster. */
static const char *zeroed_control(corruption_world *world, dsm_call *call) {
  static const uint64_t lengths[] = {sizeof(uint64_t), offsetof(dsm_control_shm, registry)};
  const char *wrong = NULL;
  for (unsigned i = 0; i < sizeof lengths / sizeof *lengths && !wrong; i++) {
    dsm_cluster *cluster;
    dsm_fault fault;
    memset(call->space->control.base, 0, lengths[i]);
    if (dsm_cluster_attach(world->segments.name, -1, &cluster, &fault) != DSM_OK)
      return "a cluster is taken for one that is being made";
    dsm_call other = dsm_call_make(&cluster->space, 1000);
    if (!all_hold(world, &other)) wrong = "a newcomer reads other values";
    dsm_cluster_unref(cluster);
  }
  return wrong;
}

/* Restores the image, and flips a bit of a slab's link in a way that its eight check bits miss. */
static void flip_link(corruption_world *world, const corruption_range *header, unsigned bit) {
  snapshot_lay(&world->images[0].bytes, &world->segments);
  dsm_slab_shm *slab = (void *)(world->segments.segment[header->segment].base + header->offset);
  uint64_t value = (dsm_load_relaxed_u64(&slab->link) & DSM_LINK_VALUE_MASK) ^ 1ull << bit;
  dsm_locator locator =
      dsm_locator_make(header->segment, header->offset + offsetof(dsm_slab_shm, link));
  dsm_store_relaxed_u64(&slab->link, dsm_link_seal(value, locator));
}

/* A wrong link with a valid check: deletes, which take every slab off its list, still succeed. */
static const char *link_of_a_slab(corruption_world *world, dsm_call *call) {
  static const unsigned bits[] = {0, 2, 27, 28, 30, 55}; /* of `previous`, then of `next` */
  for (uint64_t i = 0; i < world->images[0].areas[AREA_SLAB].count; i++)
    for (size_t j = 0; j < sizeof bits / sizeof *bits; j++) {
      dsm_check_report report;
      flip_link(world, &world->images[0].areas[AREA_SLAB].ranges[i], bits[j]);
      for (uint32_t key = 0; key < CORRUPTION_KEYS; key++)
        if (remove_key(world, call, key) != DSM_OK) return "a delete was refused";
      if (dsm_check(call, false, NULL, NULL, &report) != DSM_OK || report.problems)
        return "the deletes left a problem";
    }
  return NULL;
}

const corruption_case corruption_cases[] = {
    {"a zeroed slot", zeroed_slot},
    {"the flags of an object", flag_of_a_neighbour},
    {"the length of an object", long_length},
    {"the length of an object with neighbours", length_over_neighbours},
    {"a slot that names a run in limbo", slot_to_limbo},
    {"the region of an object", region_of_a_key},
    {"the codec of a counter", codec_of_a_counter},
    {"a control header that is zero", zeroed_control},
    {"the link of a slab", link_of_a_slab},
};
const unsigned corruption_case_count = sizeof corruption_cases / sizeof *corruption_cases;
