/* Messages between the drivers of members. Each driver has a pipe, to which all others write.
 *
 * A seat's word names the process that drives it and the descriptor of that process's pipe. A
 * sender opens the pipe through the kernel and keeps it open while the receiver lives. Emulated
 * links act here: the sender cuts, loses and repeats messages, and the receiver delays them.
 *
 *   I  a message is written completely or not at all. A full pipe loses it, so no sender waits
 *   I  received bytes are validated. After an invalid header the buffered rest is dropped
 *
 * Only the thread of one driver may use a dsm_post.
 */
#ifndef DSM_NODE_POST_H
#define DSM_NODE_POST_H

#include "../consensus/member.h"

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
bool dsm_post_send(dsm_post *post, dsm_member *member, dsm_message *message);
/* The next message that has arrived, if there is one. */
bool dsm_post_take(dsm_post *post, dsm_message *out);
/* When a slow link lets the next one pass; UINT64_MAX: none is held back. */
uint64_t dsm_post_due_ns(const dsm_post *post);
/* That process has ended: what seats say of it as their driver; 0 if we had not met it. */
uint64_t dsm_post_forget(dsm_post *post, uint32_t participant);

#endif
