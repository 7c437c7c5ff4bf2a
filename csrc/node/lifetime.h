/* The lifetime of a cluster: which processes keep it alive, and when it ends.
 *
 * Each process that uses a cluster keeps it alive with a shared file lock on the control segment.
 * The kernel releases that lock when the process exits. Nodes and observers do not hold it. A
 * process holds the lock exclusively in three cases:
 *
 *   creating  from the moment the cluster has a name until it is complete; other processes retry
 *   resuming  the first process attaches to a cluster that no process keeps alive
 *   ending    the last process leaves. If the cluster lingers, it records the end time instead
 *
 *   I  an owner that closes its cluster ends it. If the owner is killed or exits without closing,
 *      the cluster becomes ownerless and stays alive for the processes that keep it
 *   I  if all processes are killed at once, none records an end time. The first to notice starts
 *      the linger time. Attaching clears the end time
 *   I  the core cannot save, so it never ends an ownerless cluster that has a checkpoint schedule
 *      or may be held by its data. It only records the end time, and lifetime/rules.py
 *      decides. A cluster that may be held also outlives a killed owner
 *   I  if a value cannot be read or queried, the choice that preserves the data is assumed
 *
 * Any process may be killed anywhere. Its file lock is released, and each value that it was
 * recording is either valid or not recorded.
 *
 * A killed process would not decrement a count of participants. A separate lock file would race
 * with its own removal, and a daemon would be one more program to start and protect. The segment is
 * locked before it gets its name, so a newcomer can distinguish a killed creator's remains from a
 * cluster under construction.
 */
#ifndef DSM_NODE_LIFETIME_H
#define DSM_NODE_LIFETIME_H

#include "cluster.h"

/* The creator calls this before other processes can see the cluster. */
void dsm_lifetime_init(const dsm_space *space, uint64_t linger_ms);
/* How long the cluster stays after all users have left, or a DSM_LINGER_* value. */
uint64_t dsm_lifetime_linger_ms(const dsm_space *space);

/* Starts keeping the cluster alive. Returns DSM_RETRY while it is being created or removed. Sets
 * *alone if no other process keeps it alive. Other processes then wait until dsm_lifetime_begin. */
dsm_status dsm_lifetime_enter(dsm_call *call, bool *alone);
void dsm_lifetime_begin(dsm_cluster *cluster);
/* A client calls this periodically. If all processes are killed, it dates their end. */
void dsm_lifetime_record_use(const dsm_cluster *cluster);
/* Stops keeping the cluster alive. The last process to leave ends the cluster. */
void dsm_lifetime_leave(dsm_cluster *cluster);

/* True if the owner has exited, and the cluster has not been handed over. */
bool dsm_lifetime_owner_ended(const dsm_cluster *cluster);
/* Waits up to half a second for a dead owner's file lock, which the kernel can release late. It
 * precedes dsm_lifetime_orphaned, except in a process that attaches, which is a successor. */
void dsm_lifetime_await_release(const dsm_cluster *cluster);
/* True if the owner has exited and neither another process nor data keeps the cluster alive. */
bool dsm_lifetime_orphaned(const dsm_cluster *cluster);
/* For an owner that leaves without stopping the cluster. True if another process keeps it alive. */
bool dsm_lifetime_hand_over(const dsm_cluster *cluster);
/* True if nodes are needed: a process keeps the cluster alive, or it must stay without one. */
bool dsm_lifetime_needs_nodes(const dsm_cluster *cluster);
/* True if an unused cluster is due to end. The first function is for a node, and the second for a
 * process that finds no live node. */
bool dsm_lifetime_over(const dsm_cluster *cluster);
bool dsm_lifetime_expired(const dsm_cluster *cluster);

#endif
