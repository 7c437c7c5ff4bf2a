/* Restores a corrupt segment header from the headers of the cluster's other segments.
 *
 * Every segment repeats the configuration under a checksum. An attaching process restores a corrupt
 * control header from the configuration that most node segments agree on. It restores a corrupt
 * node header from the control segment. Every process writes the same bytes. A segment under
 * construction, including one whose creator was killed, has a separate magic from before its name
 * appears, and is not touched. A magic of 0 therefore means corruption.
 */
#ifndef DSM_MEM_HEADERS_H
#define DSM_MEM_HEADERS_H

#include "space.h"
#include "user.h"

/* True if the control segment's header is valid. */
bool dsm_headers_control_valid(const dsm_control_shm *control);
/* Rewrites the control header from a verified configuration. The magic is written last. */
void dsm_headers_control_write(dsm_control_shm *control, const dsm_config_shm *config);
/* Restores the control header from the cluster's node segments. False if none has a valid copy. */
bool dsm_headers_control_restore(const char *cluster, dsm_control_shm *control);

/* Encodes a segment number for a header. The seal distinguishes corruption from another number. */
static inline uint64_t dsm_headers_segment_number(uint32_t segment_number) {
  return dsm_seal(segment_number, 0x4255494C44ull);
}
/* Returns the header's segment number. A corrupt one is first rewritten as `expected`. */
uint32_t dsm_headers_segment_number_read(dsm_node_shm *header, uint32_t expected);

bool dsm_headers_node_valid(const dsm_space *space, const dsm_node_shm *header, uint32_t node);
/* Rewrites a node's header, unless it is a valid header of another cluster, node or segment
 * number. */
bool dsm_headers_node_restore(const dsm_space *space, dsm_node_shm *header, uint32_t node,
                              uint32_t segment_number);

/* Formats a segment's name (user.h) for the cluster that this process finds by name. */
void dsm_segment_name(char *out, const char *cluster, int node);
/* Formats that name for an attached cluster. */
void dsm_space_segment_name(char *out, const dsm_space *space, int node);

#endif
