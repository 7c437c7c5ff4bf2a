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
 * Only the thread of one driver may use a dsm_transport.
 */
#ifndef DSM_NODE_TRANSPORT_H
#define DSM_NODE_TRANSPORT_H

#include "../consensus/member.h"

typedef struct dsm_transport dsm_transport;

/* Poller tags: the pipe, and the first tag of the peer processes, which are indexed by
 * participant. */
#define DSM_TRANSPORT_INBOX 0u
#define DSM_TRANSPORT_PEERS 16u

/* Returns NULL if memory or descriptors are unavailable. */
dsm_transport *dsm_transport_open(const dsm_space *space, unsigned node, int poller);
void dsm_transport_close(dsm_transport *transport);
/* The value of a member's `driver` word when this process drives it. */
uint64_t dsm_transport_address(const dsm_transport *transport);

/* Returns false if the message was lost. */
bool dsm_transport_send(dsm_transport *transport, dsm_member *member, dsm_message *message);
/* Receives the next message. False if none has arrived. */
bool dsm_transport_receive(dsm_transport *transport, dsm_message *out);
/* When a slow link delivers the next message, or UINT64_MAX if none is delayed. */
uint64_t dsm_transport_due_ns(const dsm_transport *transport);
/* Forgets a process that has exited. Returns its `driver` word, or 0 if it was unknown. */
uint64_t dsm_transport_forget(dsm_transport *transport, uint32_t participant);

#endif
