/* Requests and performs the change of a cluster's user. */
#include "user.h"

#include <stdio.h>

#include "file_name.h"

#define ROOT 0u
#define CLAIM_TIMEOUT_NS 10000000000ull /* the guard starts an interpreter to respond */
#define CLAIM_POLL_US 2000u

void dsm_segment_name_of_user(char *out, unsigned user, const char *cluster, int node) {
  dsm_file_name name = dsm_file_name_of(cluster);
  if (node < 0)
    snprintf(out, DSM_SEGMENT_NAME_BYTES, "/dsm-%u-%s", user, name.text);
  else
    snprintf(out, DSM_SEGMENT_NAME_BYTES, "/dsm-%u-%s-n%d", user, name.text, node);
}

static bool name_owner(unsigned creator, const char *cluster, unsigned *owner) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_segment_name_of_user(name, creator, cluster, -1);
  return dsm_os_name_owner(name, owner);
}

unsigned dsm_user_find(const char *cluster) {
  unsigned self = dsm_os_user(), owner;
  if (self == ROOT || name_owner(self, cluster, &owner)) return self;
  return name_owner(ROOT, cluster, &owner) && owner == self ? ROOT : self;
}

static bool owned_by_root(const dsm_space *space) {
  unsigned owner;
  return dsm_os_segment_owner(&space->control, &owner) && owner == ROOT;
}

static bool is_node(const dsm_space *space) {
  return space->participant >= 1 && space->participant <= DSM_NODES_MAX;
}

/* A temporary seteuid does not count, and neither does a task that changes its node's user. */
static bool needs_files(const dsm_space *space) {
  return space->user == ROOT && dsm_os_user() != ROOT && dsm_os_real_user() != ROOT &&
         !is_node(space) && owned_by_root(space);
}

/* Returns the requested user, or ROOT if there is no valid request. */
static unsigned read_request(const dsm_space *space, unsigned *group) {
  bool user_ok, group_ok;
  const dsm_control_shm *control = dsm_space_control(space);
  uint64_t user = dsm_sealed_load(space, DSM_CONTROL_SEGMENT, &control->next_user, &user_ok);
  *group = (unsigned)dsm_sealed_load(space, DSM_CONTROL_SEGMENT, &control->next_group, &group_ok);
  return user_ok && group_ok && user < UINT32_MAX ? (unsigned)user : ROOT;
}

static void post_request(const dsm_space *space) {
  unsigned group;
  dsm_control_shm *control = dsm_space_control(space);
  if (read_request(space, &group) != ROOT) return;
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &control->next_group, dsm_os_group());
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &control->next_user, dsm_os_user());
}

unsigned dsm_user_claim(const dsm_space *space) {
  dsm_atomic_u32 *failed = (dsm_atomic_u32 *)(uintptr_t)&space->claim_failed;
  if (DSM_LIKELY(!needs_files(space)) || dsm_load_relaxed_u32(failed)) return space->user;
  post_request(space);
  uint64_t deadline_ns = dsm_os_monotonic_ns() + CLAIM_TIMEOUT_NS;
  while (owned_by_root(space) && dsm_os_monotonic_ns() < deadline_ns) dsm_os_pause(CLAIM_POLL_US);
  dsm_store_relaxed_u32(failed, owned_by_root(space));
  return space->user;
}

/* The second pass finds a file that was created during the first. The creator of a later one sees
 * the control segment's new owner. */
static void chown_files(const dsm_space *space, unsigned user) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_segment_name_of_user(name, ROOT, space->config.name, -1);
  if (dsm_os_segment_named(name, &space->control) != DSM_OK) return;
  dsm_os_segments_chown(name, user);
  dsm_os_segment_chown(&space->control, user);
  dsm_os_segments_chown(name, user);
}

void dsm_user_serve_request(const dsm_space *space) {
  unsigned group, owner, user;
  if (space->user != ROOT) return;
  if (needs_files(space)) post_request(space);
  if ((user = read_request(space, &group)) == ROOT || dsm_os_user() != ROOT) return;
  if (owned_by_root(space)) chown_files(space, user);
  if (is_node(space) && dsm_os_segment_owner(&space->control, &owner) && owner != ROOT)
    dsm_os_user_switch(owner, group);
}

void dsm_user_share(const dsm_space *space, const dsm_os_segment *file) {
  unsigned owner;
  if (dsm_os_user() == ROOT && dsm_os_segment_owner(&space->control, &owner) && owner != ROOT)
    dsm_os_segment_chown(file, owner);
}
