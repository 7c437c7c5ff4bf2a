/* Verifies and restores segment headers. */
#include "headers.h"

#include <string.h>

#include "../base/copy.h"
#include "../base/crash.h"
#include "nodes.h"
#include "user.h"

/* Every release has these words at these offsets, so that it can list and stop the clusters of any
 * other (csrc/segment-format.md). */
_Static_assert(offsetof(dsm_control_shm, layout_version) == 8, "fixed in all layouts");
_Static_assert(offsetof(dsm_control_shm, config.cluster_id) == 16, "fixed in all layouts");
_Static_assert(offsetof(dsm_node_shm, config.cluster_id) == 16, "fixed in all layouts");
_Static_assert(offsetof(dsm_control_shm, state) == 184, "fixed in all layouts");
_Static_assert(offsetof(dsm_control_shm, detached) == 188, "fixed in all layouts");

bool dsm_headers_control_valid(const dsm_control_shm *control) {
  return control->magic == DSM_CONTROL_MAGIC && control->layout_version == DSM_LAYOUT_VERSION &&
         control->word_bytes == sizeof(void *) &&
         dsm_config_checksum(&control->config) == control->config_check;
}

static bool node_config_is_valid(const dsm_node_shm *header, uint32_t node) {
  return header->magic == DSM_NODE_MAGIC && header->layout_version == DSM_LAYOUT_VERSION &&
         header->node == node && dsm_config_checksum(&header->config) == header->config_check;
}

/* Reads the configuration from a node's segment. */
static bool read_node_config(const char *cluster, uint32_t node, dsm_config_shm *out) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_os_segment segment = {0};
  dsm_segment_name(name, cluster, (int)node);
  if (dsm_os_segment_open(name, &segment) != DSM_OK) return false;
  const dsm_node_shm *header = (const dsm_node_shm *)(const void *)segment.base;
  bool valid = segment.bytes >= DSM_PAGE_BYTES &&
               dsm_os_segment_populate(&segment, 0, DSM_PAGE_BYTES) == DSM_OK &&
               node_config_is_valid(header, node) &&
               strncmp(header->config.name, cluster, sizeof header->config.name) == 0;
  if (valid) *out = header->config;
  dsm_os_segment_close(&segment);
  return valid;
}

void dsm_headers_control_write(dsm_control_shm *control, const dsm_config_shm *config) {
  dsm_copy_in(&control->config, config, sizeof control->config);
  control->config_check = dsm_config_checksum(config);
  control->layout_version = DSM_LAYOUT_VERSION;
  control->word_bytes = sizeof(void *);
  DSM_CRASH_POINT("headers.control");
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&control->magic, DSM_CONTROL_MAGIC);
}

bool dsm_headers_control_restore(const char *cluster, dsm_control_shm *control) {
  if (control->magic == DSM_CREATING_MAGIC) return false;
  dsm_config_shm candidates[DSM_NODES_MAX];
  uint32_t votes[DSM_NODES_MAX], count = 0, best = 0;
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++) {
    dsm_config_shm node_config;
    uint32_t at = 0;
    if (!read_node_config(cluster, node, &node_config)) continue;
    while (at < count && memcmp(&candidates[at], &node_config, sizeof node_config) != 0) at++;
    if (at == count) {
      candidates[count] = node_config;
      votes[count++] = 0;
    }
    votes[at]++;
    if (votes[at] > votes[best]) best = at;
  }
  if (count == 0) return false;
  dsm_headers_control_write(control, &candidates[best]);
  return dsm_headers_control_valid(control);
}

uint32_t dsm_headers_segment_number_read(dsm_node_shm *header, uint32_t expected) {
  bool ok;
  uint64_t segment_number = dsm_unseal(header->segment_number, 0x4255494C44ull, &ok);
  if (!ok) header->segment_number = dsm_headers_segment_number(expected);
  return ok ? (uint32_t)segment_number : expected;
}

bool dsm_headers_node_valid(const dsm_space *space, const dsm_node_shm *header, uint32_t node) {
  return node_config_is_valid(header, node) &&
         header->config_check == dsm_config_checksum(&space->config);
}

bool dsm_headers_node_restore(const dsm_space *space, dsm_node_shm *header, uint32_t node,
                              uint32_t segment_number) {
  uint64_t check = dsm_config_checksum(&space->config);
  if (dsm_config_checksum(&header->config) == header->config_check && header->config_check != check)
    return false;
  header->layout_version = DSM_LAYOUT_VERSION;
  header->node = node;
  header->segment_number = dsm_headers_segment_number(segment_number);
  dsm_copy_in(&header->config, &space->config, sizeof header->config);
  header->config_check = check;
  DSM_CRASH_POINT("headers.node");
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&header->magic, DSM_NODE_MAGIC);
  return dsm_headers_node_valid(space, header, node);
}

void dsm_segment_name(char *out, const char *cluster, int node) {
  dsm_segment_name_of_user(out, dsm_user_find(cluster), cluster, node);
}

void dsm_space_segment_name(char *out, const dsm_space *space, int node) {
  dsm_segment_name_of_user(out, dsm_user_claim(space), space->config.name, node);
}
