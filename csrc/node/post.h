/* Messages between the drivers of members. Each driver has a pipe, to which all others write.
 *
 * A member's `driver` word names the process that drives it and the descriptor of that process's
 * pipe. A sender opens the pipe through the kernel and keeps it open while the receiver lives.
 * Emulated links act here: the sender cuts, loses and repeats messages, and the receiver delays
 * them.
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

/* Poller tags: the pipe, and the first tag of the peer processes, which are indexed by
 * participant. */
#define DSM_POST_INBOX 0u
#define DSM_POST_PEERS 16u

/* Returns NULL if memory or descriptors are unavailable. */
dsm_post *dsm_post_open(const dsm_space *space, unsigned node, int poller);
void dsm_post_close(dsm_post *post);
/* The value of a member's `driver` word when this process drives it. */
uint64_t dsm_post_address(const dsm_post *post);

/* Returns false if the message was lost. */
bool dsm_post_send(dsm_post *post, dsm_member *member, dsm_message *message);
/* Receives the next message. False if none has arrived. */
bool dsm_post_take(dsm_post *post, dsm_message *out);
/* When a slow link delivers the next message, or UINT64_MAX if none is delayed. */
uint64_t dsm_post_due_ns(const dsm_post *post);
/* Forgets a process that has exited. Returns its `driver` word, or 0 if it was unknown. */
uint64_t dsm_post_forget(dsm_post *post, uint32_t participant);

#endif
