/* The steps that add or remove a CASPaxos acceptor (Rystsov 2018, section 2.3). */
#ifndef DSM_TESTING_CASPAXOS_MEMBERSHIP_H
#define DSM_TESTING_CASPAXOS_MEMBERSHIP_H

#include "../proto/paxos.h"

/* A membership change is a list of configs. Each is installed at every proposer before the next.
 * After a step with `rescan`, every register must be read once. */
enum { DSM_PAXOS_STEPS_MAX = 2 };

typedef struct dsm_paxos_step {
  dsm_paxos_config config;
  bool rescan;
} dsm_paxos_step;

/* `nodes` is the current set of acceptors. Both return the number of steps. The result is 0 if
 * `node` is already a member (expand), or is not a member or the only one (shrink). */
uint32_t dsm_paxos_expand(uint64_t nodes, uint32_t node, dsm_paxos_step steps[DSM_PAXOS_STEPS_MAX]);
uint32_t dsm_paxos_shrink(uint64_t nodes, uint32_t node, dsm_paxos_step steps[DSM_PAXOS_STEPS_MAX]);

#endif
