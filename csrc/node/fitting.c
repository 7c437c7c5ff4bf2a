/* Tries ever smaller configurations until one fits the address space. */
#include "fitting.h"
#include "../base/sizes.h"

#define MIB (1ull << 20)
#define PROGRAM_BYTES (1024 * MIB) /* always enough for the program, if the segments stay whole */
#define PROGRAM_BYTES_MIN (384 * MIB)   /* for the stacks, heaps and imports of our own threads */
#define SEGMENT_BYTES_USEFUL (64 * MIB) /* below this, the tables shrink first */
#define SEGMENT_BYTES_MIN (16 * MIB)
#define SPARE_NODES 4u /* nodes that can be added to a compact cluster */

/* Returns 0 for an invalid configuration, which its creator then reports. */
static uint64_t mapped_bytes(const dsm_config_shm *config) {
  dsm_layout layout;
  if (dsm_layout_compute(config, &layout) != DSM_OK) return 0;
  return layout.control_bytes + config->node_count * layout.node_bytes;
}

/* Chooses the largest segment size from `low` to `high` that fits, or `low` if none does. */
static bool size_segments(dsm_config_shm *config, uint64_t low, uint64_t high, uint64_t budget) {
  config->node_segment_bytes = high;
  if (mapped_bytes(config) <= budget) return true;
  while (high - low >= 2 * MIB) {
    config->node_segment_bytes = low + (high - low) / 2 / MIB * MIB;
    *(mapped_bytes(config) <= budget ? &low : &high) = config->node_segment_bytes;
  }
  config->node_segment_bytes = low;
  return mapped_bytes(config) <= budget;
}

dsm_status dsm_config_fit(dsm_call *call, dsm_config_shm *config, bool fixed) {
  uint64_t left = dsm_os_address_space_left(), wanted = config->node_segment_bytes;
  uint64_t half = left / 2, most = half > PROGRAM_BYTES ? left - PROGRAM_BYTES : half;
  if (mapped_bytes(config) <= half) return DSM_OK;
  config->tables = DSM_TABLES_FEWER_SENDERS;
  if (mapped_bytes(config) <= most) return DSM_OK;

  if (config->worker_max <= DSM_NODES_MAX)
    config->worker_max = (uint16_t)dsm_min(config->node_count + SPARE_NODES, DSM_NODES_MAX);
  uint64_t budget = fixed ? most : half;
  uint64_t heads = config->stripe_count / 4096 * MIB; /* covers the stripes' heads and routes */
  uint64_t low = fixed ? wanted : dsm_min(wanted, SEGMENT_BYTES_USEFUL);
  config->tables = DSM_TABLES_COMPACT;
  if (size_segments(config, low, wanted, budget)) return DSM_OK;
  low = fixed ? wanted : dsm_min(wanted, SEGMENT_BYTES_MIN + heads);
  config->tables = DSM_TABLES_SMALLEST;
  size_segments(config, low, wanted, budget);
  uint64_t needed = mapped_bytes(config) + PROGRAM_BYTES_MIN;
  return needed <= left ? DSM_OK : dsm_fail(call, DSM_OS, "address space", -1, -1, needed, left);
}
