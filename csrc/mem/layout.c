/* Computes the offsets of a segment's areas from its configuration. */
#include "layout.h"

#include "../base/hash.h"
#include "../base/sizes.h"
#include "listeners.h"
#include "mailbox.h"
#include "turn.h"

/* The limits of DSM_TABLES_COMPACT and DSM_TABLES_SMALLEST. */
#define COMPACT_PINS 8192u
#define COMPACT_SYNCS 65534u
#define COMPACT_AREA_BYTES_MIN (16u << 20)
#define SMALLEST_SENDING_CLIENTS 32u

static uint64_t take(uint64_t *end, uint64_t bytes) {
  uint64_t start = *end;
  *end = (start + bytes + DSM_PAGE_BYTES - 1) & ~(uint64_t)(DSM_PAGE_BYTES - 1);
  return start;
}

static bool configuration_fits(const dsm_config_shm *config) {
  uint32_t stripes = config->stripe_count;
  return stripes >= 1 && stripes <= DSM_STRIPES_MAX && (stripes & (stripes - 1)) == 0 &&
         config->node_count >= 1 && config->node_count <= DSM_NODES_MAX && config->replicas >= 1 &&
         config->replicas <= DSM_REPLICAS_MAX && config->replicas <= config->node_count &&
         config->tables <= DSM_TABLES_SMALLEST && config->worker_max <= DSM_WORKERS_MAX &&
         (config->worker_max == 0 || config->worker_max >= config->node_count) &&
         config->node_segment_bytes % DSM_PAGE_BYTES == 0 &&
         config->node_segment_bytes <= (uint64_t)DSM_ARENA_PAGE_BYTES << 28;
}

static uint32_t region_max(uint64_t node_bytes) {
  uint64_t fit = node_bytes / 64 / sizeof(dsm_region_shm);
  return (uint32_t)(fit < DSM_REGIONS_MIN   ? DSM_REGIONS_MIN
                    : fit > DSM_REGIONS_MAX ? DSM_REGIONS_MAX
                                            : fit);
}

static bool is_compact(const dsm_config_shm *config) {
  return config->tables >= DSM_TABLES_COMPACT;
}

/* The size of an area that may grow as large as a node's segment, which by default is all memory.
 * With compact tables it gets only a fraction of that. */
static uint64_t area_bytes(const dsm_config_shm *config, uint64_t least, unsigned divisor) {
  uint64_t bytes = config->node_segment_bytes;
  if (is_compact(config)) {
    bytes = bytes / divisor / DSM_PAGE_BYTES * DSM_PAGE_BYTES;
    least = COMPACT_AREA_BYTES_MIN;
  }
  return bytes > least ? bytes : least;
}

static void set_limits(const dsm_config_shm *config, dsm_layout *out) {
  out->worker_max = config->worker_max ? config->worker_max : DSM_NODES_MAX;
  out->clients_first = 1 + (out->worker_max > DSM_NODES_MAX ? out->worker_max : DSM_NODES_MAX);
  out->observers_first = out->clients_first + DSM_CLIENTS_BACKED;
  out->backed_slots = out->observers_first + DSM_OBSERVERS_MAX;
  out->slot_max = out->clients_first + DSM_CLIENTS_MAX + DSM_OBSERVERS_MAX;
  out->sender_max = config->tables == DSM_TABLES_FULL ? out->slot_max : out->observers_first;
  if (config->tables == DSM_TABLES_SMALLEST)
    out->sender_max = out->clients_first + SMALLEST_SENDING_CLIENTS;
  out->pin_max = is_compact(config) ? COMPACT_PINS : DSM_PINS_MAX;
  out->sync_max = is_compact(config) ? COMPACT_SYNCS : DSM_SYNCS_MAX;
  out->region_max = region_max(area_bytes(config, 0, 4));
}

static dsm_status lay_out_node(const dsm_config_shm *config, dsm_layout *out) {
  uint64_t stripes = config->stripe_count, end = 0;
  take(&end, sizeof(dsm_node_shm));
  out->node_checksums_owed = take(&end, (stripes + 63) / 64 * 8);
  out->node_routes = take(&end, stripes * 8);
  out->node_table_copy = take(&end, sizeof(dsm_node_table_shm));
  out->stripe_copies = take(&end, stripes * sizeof(dsm_stripe_copy_shm));
  if (config->node_count >= DSM_PACKED_NODES_MIN && stripes <= DSM_PACKED_STRIPES_MAX)
    out->packed_copies =
        take(&end, sizeof(dsm_packed_copies_shm) +
                       (stripes * config->replicas / config->node_count + config->replicas) *
                           sizeof(dsm_stripe_copy_shm));
  out->page_count = config->node_segment_bytes / DSM_ARENA_PAGE_BYTES;
  out->pages = take(&end, out->page_count * sizeof(dsm_page_shm));
  out->node_regions = take(&end, out->region_max * sizeof(dsm_region_shm));
  out->data = end;
  out->data_page = end / DSM_ARENA_PAGE_BYTES;
  out->node_bytes = config->node_segment_bytes;
  return out->data_page + 1 < out->page_count ? DSM_OK : DSM_USAGE;
}

dsm_status dsm_layout_compute(const dsm_config_shm *config, dsm_layout *out) {
  if (!configuration_fits(config)) return DSM_USAGE;
  uint64_t stripes = config->stripe_count, end = 0;
  *out = (dsm_layout){0};
  set_limits(config, out);
  take(&end, sizeof(dsm_control_shm));
  out->participants = take(&end, DSM_PARTICIPANTS_MAX * sizeof(dsm_participant_shm));
  out->routes = take(&end, stripes * 8);
  out->locks = take(&end, stripes * sizeof(dsm_lock_shm));
  out->node_locks = take(&end, DSM_NODES_MAX * sizeof(dsm_lock_shm));
  out->intents = take(&end, stripes * sizeof(dsm_intent_shm));
  out->arena_intents = take(&end, DSM_NODES_MAX * sizeof(dsm_intent_shm));
  out->arrays = take(&end, sizeof(dsm_array_directory_shm));
  out->decisions = take(&end, DSM_DECISIONS_MAX * sizeof(dsm_decision_shm));
  out->notify_words = take(&end, stripes * sizeof(dsm_atomic_u32));
  out->recovery = take(&end, sizeof(dsm_repair_counts_shm));
  out->losses = take(&end, stripes * 8);
  out->node_table = take(&end, sizeof(dsm_node_table_shm));
  out->leftovers = take(&end, stripes * 8);
  out->balance = take(&end, sizeof(dsm_balance_shm));
  out->targets = take(&end, stripes * 8);
  out->events = take(&end, sizeof(dsm_events_shm));
  out->sync_names = take(&end, DSM_SYNC_CHAINS * 8);
  /* The following areas are backed on demand. Pending extents are in the range that intents may
   * write. */
  out->region_counts = take(&end, out->region_max * stripes * 8);
  out->regions = take(&end, out->region_max * sizeof(dsm_region_shm));
  out->pending_extents = take(&end, (uint64_t)DSM_DECISIONS_MAX * DSM_PENDING_EXTENTS_MAX *
                                        sizeof(dsm_pending_extent_shm));
  out->decision_logs = take(&end, (uint64_t)DSM_DECISIONS_MAX * DSM_PENDING_EXTENTS_MAX *
                                      DSM_PENDING_EXTENT_ENTRIES * sizeof(dsm_intent_entry_shm));
  out->pins = take(&end, (DSM_PINS_FIRST_WORDS + (uint64_t)out->slot_max * out->pin_max) * 8);
  out->listeners = take(&end, DSM_LISTENERS_BYTES); /* directly before the records */
  out->syncs = take(&end, out->sync_max * sizeof(dsm_sync_shm));
  out->sync_openers = take(&end, (uint64_t)out->sync_max * DSM_SYNC_MORE_OPENERS * 8);
  out->sync_heap_bytes = area_bytes(config, DSM_SYNC_HEAP_BYTES_MIN, 4);
  out->sync_heap = take(&end, out->sync_heap_bytes);
  uint64_t blocks =
      area_bytes(config, DSM_SYNC_BLOCKS_MIN * DSM_SYNC_BLOCK_BYTES, 4) / DSM_SYNC_BLOCK_BYTES;
  out->sync_block_count = (uint32_t)(blocks < DSM_SYNC_BLOCKS_MAX ? blocks : DSM_SYNC_BLOCKS_MAX);
  out->sync_blocks = take(&end, (out->sync_block_count + 1ull) * 8);
  /* Blocks have kernel pages to themselves. They count from 1, and block 0 would start a page. */
  end = dsm_round_up(end, DSM_KERNEL_PAGE_BYTES_MAX) + DSM_SYNC_BLOCK_BYTES;
  out->sync_block_data = take(&end, (uint64_t)out->sync_block_count * DSM_SYNC_BLOCK_BYTES);
  end = dsm_round_up(end, DSM_KERNEL_PAGE_BYTES_MAX);
  out->links = take(&end, (uint64_t)DSM_NODES_MAX * DSM_NODES_MAX * sizeof(dsm_link_shm));
  out->snapshot = take(&end, sizeof(dsm_snapshot_shm));
  out->snapshot_stripes = take(&end, stripes * sizeof(dsm_snapshot_stripe_shm));
  out->snapshot_pins = take(&end, (uint64_t)DSM_SNAPSHOT_PINS_MAX * 8);
  /* Address space only. It is backed as writers replace objects during a checkpoint. */
  out->saved_bytes = config->node_segment_bytes;
  out->saved = take(&end, out->saved_bytes);
  out->cache_pool_pages = area_bytes(config, DSM_SYNC_HEAP_BYTES_MIN, 2) / DSM_PAGE_BYTES;
  out->cache_pool = take(&end, out->cache_pool_pages * DSM_PAGE_BYTES);
  out->key_locks = take(&end, stripes * (sizeof(dsm_key_lock_shm) + sizeof(dsm_turn_shm)));
  /* The last area. It is mostly unused address space, with a mailbox for every possible sender. */
  uint64_t mailboxes = (uint64_t)out->sender_max * out->worker_max;
  out->mailboxes = take(&end, sizeof(dsm_mailboxes_shm) + mailboxes * sizeof(dsm_mailbox_shm));
  out->control_bytes = end;
  return lay_out_node(config, out);
}

uint64_t dsm_config_checksum(const dsm_config_shm *config) {
  return dsm_hash64(config, sizeof *config, DSM_CONTROL_MAGIC);
}

uint64_t dsm_region_checksum(const dsm_region_shm *record) {
  return dsm_hash64((const uint8_t *)record + 8, sizeof *record - 8, 0x524547494F4Eull);
}

bool dsm_region_record_valid(const dsm_region_shm *record) {
  return record->name_bytes > 0 && record->name_bytes <= DSM_REGION_NAME_BYTES &&
         record->check == dsm_region_checksum(record);
}
