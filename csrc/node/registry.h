/* The participant and region tables of the control segment, protected by the registry lock.
 *
 *   I  slot 0 belongs to the owner, slot 1 + n to node n, and slots from 64 up to attaching
 *      processes. The last slots are for observers that find no other, and cannot submit tasks
 *   I  a slot's kind is stored last on joining and changed first on leaving. A kill in between
 *      leaves a free slot or one whose process is dead, and retiring that is idempotent
 *   I  a region exists once the region count includes it, which is the last store of its creation
 *
 * All functions wait at most call->wait_ms for the registry lock.
 */
#ifndef DSM_NODE_REGISTRY_H
#define DSM_NODE_REGISTRY_H

#include "../mem/space.h"

#define DSM_CLIENT (-1)
#define DSM_VISITOR (-2) /* an observer: a client that does not keep the cluster alive */

/* Takes a slot for this process. `node` is a node id, DSM_CLIENT or DSM_VISITOR. */
dsm_status dsm_registry_join(dsm_call *call, dsm_participant_kind kind, int node,
                             uint32_t *participant);
/* Fills a slot that fork preparation took with this process's identity. */
dsm_status dsm_registry_fill(dsm_space *space, uint32_t participant);
/* Leaves: pins and slot are free afterwards. For this process only. */
dsm_status dsm_registry_leave(dsm_call *call);

/* By each of this process's two service threads: from here on its end is the process's end, which
 * others may learn from it; and, before it ends in good order: not any more. */
void dsm_registry_lives(const dsm_space *space, unsigned thread);
void dsm_registry_rests(const dsm_space *space, unsigned thread);

/* Whether the process that the slot names has ended, to its last thread. */
bool dsm_registry_ended(const dsm_space *space, uint32_t participant);
/* If the participant's process is dead: repairs the stripes and arenas that it held, drops its
 * pins, frees its slot (a node's slot stays, as dead). *retired tells. Safe from many processes. */
dsm_status dsm_registry_retire(dsm_call *call, uint32_t participant, bool *retired);
/* Retires all participants whose processes are dead. */
dsm_status dsm_registry_retire_dead(dsm_call *call);

/* The number of the wakeup socket at which a service thread listens (os.h). */
uint64_t dsm_registry_wakeup_socket(const dsm_space *space, uint32_t participant);
/* Wakes the service threads of all others: somebody has joined, or the cluster stops. */
void dsm_registry_wake(const dsm_space *space);

/* What a participant's slot says, for listings; every field may be stale by the time it is read. */
typedef struct dsm_participant_info {
  uint32_t kind, incarnation, node, ready, pins;
  dsm_os_process process;
  uint64_t heartbeat_ns;
  uint64_t died_ns; /* of the latest process that served; 0: none of this node has died */
  uint32_t awaits[DSM_AWAITS_MAX]; /* 1 + index of objects of synchronisation; 0: nothing */
} dsm_participant_info;

/* False if the slot is free or the index is out of range. */
bool dsm_participant_read(const dsm_space *space, uint32_t index, dsm_participant_info *out);
/* Objects at a node: live slots of its copies, without a lock, as of about now. */
uint64_t dsm_node_objects(const dsm_space *space, unsigned node);

typedef struct dsm_region_settings {
  uint32_t replicas, allow_pickle;
  uint8_t level, replica_count, conflict, chooser_bytes; /* as in dsm_region_shm */
  uint8_t replica_nodes[DSM_GROUP_SIZE_MAX];
  uint8_t protocol, learners;
  char chooser[DSM_CHOOSER_BYTES];
  uint32_t first; /* the caller knows that the regions before this one have other names */
} dsm_region_settings;

/* Opens or creates the region. DSM_USAGE with the other setting in the fault if they conflict. */
dsm_status dsm_region_open(dsm_call *call, const char *name, uint32_t name_bytes,
                           const dsm_region_settings *settings, bool match, uint32_t *region,
                           dsm_region_settings *actual);
/* Name of a region in use; false if the slot is empty or damaged. */
bool dsm_region_name(const dsm_space *space, uint32_t region, char *name, uint32_t *name_bytes);
/* Number of objects of a region. DSM_CORRUPT if a counter does not verify. */
dsm_status dsm_region_length(dsm_call *call, uint32_t region, uint64_t *length);

#endif
