/* A key lock refuses a taker whose reading of the holder is outdated. */
#include "../../csrc/object/key_lock.h"
#include "check_main.h"
#include "fixture.h"
#include "leaks_ignored.h"
#include "os_sim.h"

static const dsm_key_holder_shm nobody, first = {.pid = 1}, second = {.pid = 2}, third = {.pid = 3};

static dsm_key key_of(fixture *by, const uint64_t *number) {
  dsm_key key = {number, sizeof *number, DSM_KEY_INTEGER, (uint16_t)by->region, 0};
  key.hash = dsm_key_hash(by->call.space, number, key.length, key.kind, key.region);
  return key;
}

static dsm_status take(fixture *by, const dsm_key *key, const dsm_key_holder_shm *previous,
                       const dsm_key_holder_shm *taker) {
  return dsm_key_lock_take(&by->call, key, by->replicas, previous, taker);
}

/* Two takers have both seen `first` as a dead holder, and one has seen a free lock. */
static void check_one_successor(fixture *by, const dsm_key *key) {
  dsm_key_holder_shm holder;
  CHECK_EQUAL(take(by, key, &nobody, &third), DSM_VERSION_CONFLICT);
  CHECK_EQUAL(take(by, key, &first, &second), DSM_OK);
  CHECK_EQUAL(take(by, key, &first, &third), DSM_VERSION_CONFLICT);
  CHECK_EQUAL(dsm_key_lock_holder(&by->call, key, &holder), DSM_OK);
  CHECK_EQUAL(holder.pid, second.pid);
  CHECK_EQUAL(dsm_key_lock_release(&by->call, key, by->replicas, &second), DSM_OK);
}

int main(void) {
  fixture_shape shape = {"ctest-key-lock", 2, 2, 1, 4ull << 20};
  dsm_sim_start(1);
  fixture owner = fixture_create(&shape);
  const dsm_space *space = owner.call.space;
  uint64_t number = 0, neighbor = 0;
  dsm_key in_slot = key_of(&owner, &number), as_object;
  do {
    neighbor++;
    as_object = key_of(&owner, &neighbor);
  } while (dsm_key_stripe(space, as_object.hash) != dsm_key_stripe(space, in_slot.hash));
  CHECK_EQUAL(dsm_key_locks_open(&owner.call), DSM_OK);
  CHECK_EQUAL(take(&owner, &in_slot, &nobody, &first), DSM_OK);
  CHECK_EQUAL(take(&owner, &as_object, &nobody, &first), DSM_OK);
  check_one_successor(&owner, &in_slot);
  check_one_successor(&owner, &as_object); /* the stripe's slot is free by now */
  return check_result("sim_key_lock");
}
