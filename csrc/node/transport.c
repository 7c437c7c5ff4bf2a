/* Pipes between drivers, and the queue of messages that slow links delay. */
#include "transport.h"

#include <stdlib.h>

#include "../consensus/trace.h"
#include "../replica/link.h"

#define INBOX_BYTES 65536u
#define HELD_MAX 4096u /* limit on delayed messages; further ones are lost */

/* Another process that drives members. */
typedef struct peer {
  uint64_t address; /* 0: none */
  int pipe, process;
} peer;

typedef struct held {
  struct held *next;
  uint64_t due_ns;
  dsm_message message;
} held;

struct dsm_transport {
  const dsm_space *space;
  unsigned node;
  int reader, writer, poller;
  uint32_t held_count, begin, end; /* begin and end delimit the unparsed input */
  held *held;
  peer peers[DSM_NODES_MAX + 1];
  uint8_t inbox[INBOX_BYTES + sizeof(dsm_message)];
};

uint64_t dsm_transport_address(const dsm_transport *transport) {
  return dsm_driver_address(dsm_sync_party_self(transport->space), (uint32_t)transport->writer);
}

uint64_t dsm_transport_forget(dsm_transport *transport, uint32_t participant) {
  peer *other = &transport->peers[participant];
  uint64_t address = other->address;
  dsm_os_poller_remove(transport->poller, other->process);
  dsm_os_close(other->process);
  dsm_os_close(other->pipe);
  *other = (peer){.pipe = -1, .process = -1};
  return address;
}

/* The pipe of that member's driver, or -1 if there is none or it is unreachable. */
static int pipe_to(dsm_transport *transport, const dsm_member_shm *words) {
  uint64_t address = dsm_load_acquire_u64(&words->driver);
  uint32_t participant = dsm_sync_party_participant(dsm_driver_party(address));
  if (!address || participant > DSM_NODES_MAX) return -1;
  peer *other = &transport->peers[participant];
  if (DSM_LIKELY(other->address == address)) return other->pipe;
  dsm_os_process process;
  dsm_transport_forget(transport, participant);
  if (!dsm_space_living(transport->space, participant, &process)) return -1;
  other->pipe = dsm_os_pipe_reach(&process, (int)(address >> 32));
  if (other->pipe < 0) return -1;
  other->process = dsm_os_process_watch(&process);
  if (other->process >= 0)
    dsm_os_poller_add(transport->poller, other->process, DSM_TRANSPORT_PEERS + participant);
  other->address = address;
  return other->pipe;
}

/* Whether a link loses the message, or repeats it. */
static bool draw_per_mille(uint16_t per_mille) {
  return per_mille && dsm_os_random_u64() % 1000 < per_mille;
}

static bool lose(dsm_member *member, const dsm_message *message) {
  dsm_trace(member, message, 0);
  return false;
}

bool dsm_transport_send(dsm_transport *transport, dsm_member *member, dsm_message *message) {
  unsigned copies = 1;
  message->sent_ns = dsm_os_monotonic_ns();
  message->node = (uint8_t)transport->node;
  if (!dsm_links_clean(transport->space)) {
    unsigned to = dsm_group_driver(transport->space, &member->group, message->to);
    dsm_link link = dsm_link_get(transport->space, transport->node, to);
    if (link.cut || draw_per_mille(link.loss)) return lose(member, message);
    copies += draw_per_mille(link.repeat);
    dsm_link_used(transport->space, transport->node, to, message->bytes);
  }
  int pipe = pipe_to(transport, &member->group.replicas[message->to].state->member);
  if (pipe < 0) return lose(member, message);
  while (copies--)
    if (!dsm_os_pipe_write(pipe, message, message->bytes)) return lose(member, message);
  return true;
}

/* Queues a message that its link still delays. */
static bool delay_message(dsm_transport *transport, const dsm_message *message) {
  uint64_t due_ns = UINT64_MAX;
  if (dsm_links_clean(transport->space) || message->node >= DSM_NODES_MAX ||
      dsm_link_passed(transport->space, message->node, transport->node, message->sent_ns,
                      message->sent_ns, &due_ns))
    return false;
  held *delayed =
      due_ns == UINT64_MAX || transport->held_count == HELD_MAX ? NULL : malloc(sizeof *delayed);
  if (!delayed) return true; /* the link is cut, or there is no space */
  delayed->due_ns = due_ns;
  memcpy(&delayed->message, message, message->bytes);
  held **place = &transport->held;
  while (*place && (*place)->due_ns <= due_ns) place = &(*place)->next;
  delayed->next = *place;
  *place = delayed;
  transport->held_count++;
  return true;
}

static bool take_held(dsm_transport *transport, dsm_message *out) {
  held *first = transport->held;
  if (DSM_LIKELY(!first) || first->due_ns > dsm_os_monotonic_ns()) return false;
  transport->held = first->next;
  transport->held_count--;
  memcpy(out, &first->message, first->message.bytes);
  free(first);
  return true;
}

/* Parses the next complete message from the input. */
static bool parse(dsm_transport *transport, dsm_message *out) {
  uint32_t left = transport->end - transport->begin;
  if (left < DSM_MESSAGE_HEAD_BYTES) return false;
  memcpy(out, transport->inbox + transport->begin, DSM_MESSAGE_HEAD_BYTES);
  if (out->bytes < DSM_MESSAGE_HEAD_BYTES || out->bytes > sizeof *out) {
    transport->begin = transport->end; /* foreign bytes; later input may be valid again */
    return false;
  }
  if (out->bytes > left) return false;
  memcpy(out, transport->inbox + transport->begin, out->bytes);
  transport->begin += out->bytes;
  return true;
}

bool dsm_transport_receive(dsm_transport *transport, dsm_message *out) {
  if (take_held(transport, out)) return true;
  for (;;) {
    while (parse(transport, out))
      if (!delay_message(transport, out)) return true;
    transport->end -= transport->begin;
    memmove(transport->inbox, transport->inbox + transport->begin, transport->end);
    transport->begin = 0;
    size_t length =
        dsm_os_pipe_read(transport->reader, transport->inbox + transport->end, INBOX_BYTES);
    if (length == 0) return false;
    transport->end += (uint32_t)length;
  }
}

uint64_t dsm_transport_due_ns(const dsm_transport *transport) {
  return transport->held ? transport->held->due_ns : UINT64_MAX;
}

dsm_transport *dsm_transport_open(const dsm_space *space, unsigned node, int poller) {
  dsm_transport *transport = calloc(1, sizeof *transport);
  if (!transport) return NULL;
  *transport =
      (dsm_transport){.space = space, .node = node, .reader = -1, .writer = -1, .poller = poller};
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++)
    transport->peers[i] = (peer){.pipe = -1, .process = -1};
  if (dsm_os_pipe_open(&transport->reader, &transport->writer) &&
      dsm_os_poller_add(poller, transport->reader, DSM_TRANSPORT_INBOX))
    return transport;
  dsm_transport_close(transport);
  return NULL;
}

void dsm_transport_close(dsm_transport *transport) {
  if (!transport) return;
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++) dsm_transport_forget(transport, i);
  while (transport->held) {
    held *first = transport->held;
    transport->held = first->next;
    free(first);
  }
  dsm_os_close(transport->reader);
  dsm_os_close(transport->writer);
  free(transport);
}
