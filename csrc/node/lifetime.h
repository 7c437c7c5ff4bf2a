/* How long a cluster lives: who keeps it, who is alone with it, and when it ends.
 *
 * Whoever works with a cluster keeps it, by a shared file lock on its control segment, which the
 * kernel drops with the process. Nodes and observers do not. Who has it exclusively is alone:
 *
 *   makes it      from the instant that it has a name until it is whole; who comes tries again
 *   takes it up   the first to come to a cluster that nobody keeps
 *   ends it       the last to leave; or he notes when it is to end, if it is to linger
 *
 *   I  who closes a cluster that he owns ends it; if he was killed, or ended without a word, it
 *      is left to those who keep it, and nobody owns it any more
 *   I  where all were killed at once nobody has left: who notices that first gives the next to come
 *      DSM_ABANDONED_MS. Who comes clears the word that says when it ends
 *   I  what cannot be read, or asked, is taken for what keeps the data
 *
 * Any process may be killed anywhere: its file lock is gone, and what it noted is true or was not
 * noted.
 */
#ifndef DSM_NODE_LIFETIME_H
#define DSM_NODE_LIFETIME_H

#include "cluster.h"

#define DSM_ABANDONED_MS 60000u

/* For who makes the cluster, before others can see it. */
void dsm_lifetime_init(const dsm_space *space, uint64_t linger_ms);
/* How long it stays when all have left; or DSM_LINGER_… */
uint64_t dsm_lifetime_linger_ms(const dsm_space *space);

/* For who wants to keep it: DSM_RETRY while it is being made or ended; *alone if nobody keeps it.
 * Then all others wait until dsm_lifetime_begin. */
dsm_status dsm_lifetime_enter(dsm_call *call, bool *alone);
void dsm_lifetime_begin(dsm_cluster *cluster);
/* Keeps it no longer. The last one ends it. */
void dsm_lifetime_leave(dsm_cluster *cluster);

/* Whether the owner's process has ended, and the cluster with it, since nobody else keeps it. */
bool dsm_lifetime_orphaned(const dsm_cluster *cluster);
/* By the owner, before he leaves without ending it: true if somebody else keeps the cluster. */
bool dsm_lifetime_bequeath(const dsm_cluster *cluster);
/* Whether nodes are of use: somebody keeps the cluster, or it is to stay without. */
bool dsm_lifetime_kept(const dsm_cluster *cluster);
/* Whether the time has come to end a cluster that nobody keeps: for a node; for who finds none. */
bool dsm_lifetime_over(const dsm_cluster *cluster);
bool dsm_lifetime_expired(const dsm_cluster *cluster);

#endif
