/* Letters between the drivers of members: each has a pipe, to which all others write.
 *
 * A seat's word names the process that drives it and the number of its pipe there; who has
 * something to say opens that pipe through the kernel, and keeps it for as long as the process
 * lives. Emulated links act here: the sender's side cuts, loses and repeats letters, the receiver's
 * holds them back.
 *
 *   I  a letter is written whole or not at all, and nobody waits: without room it is lost
 *   I  what comes in is looked at as input; after bytes that make no sense the rest is dropped
 *
 * Private to one driver's thread.
 */
#ifndef DSM_NODE_POST_H
#define DSM_NODE_POST_H

#include "../agreement/member.h"

typedef struct dsm_post dsm_post;

/* What its descriptors are called in the poller: the pipe itself; and processes, by participant. */
#define DSM_POST_INBOX 0u
#define DSM_POST_PEERS 16u

/* NULL without memory or descriptors. */
dsm_post *dsm_post_open(const dsm_space *space, unsigned node, int poller);
void dsm_post_close(dsm_post *post);
/* What a seat's word says of this process as its driver. */
uint64_t dsm_post_address(const dsm_post *post);

/* False if it is lost. */
bool dsm_post_send(dsm_post *post, dsm_member *member, dsm_letter *letter);
/* The next letter that has arrived, if there is one. */
bool dsm_post_take(dsm_post *post, dsm_letter *out);
/* When a slow link lets the next one pass; UINT64_MAX: none is held back. */
uint64_t dsm_post_due_ns(const dsm_post *post);
/* That process has ended: what seats say of it as their driver; 0 if we had not met it. */
uint64_t dsm_post_forget(dsm_post *post, uint32_t participant);

#endif
