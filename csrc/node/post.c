/* Pipes between drivers, and the queue of messages that slow links delay. */
#include "post.h"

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

struct dsm_post {
  const dsm_space *space;
  unsigned node;
  int reader, writer, poller;
  uint32_t held_count, begin, end; /* begin and end delimit the unparsed input */
  held *held;
  peer peers[DSM_NODES_MAX + 1];
  uint8_t inbox[INBOX_BYTES + sizeof(dsm_message)];
};

uint64_t dsm_post_address(const dsm_post *post) {
  return dsm_driver_address(dsm_sync_party_self(post->space), (uint32_t)post->writer);
}

uint64_t dsm_post_forget(dsm_post *post, uint32_t participant) {
  peer *other = &post->peers[participant];
  uint64_t address = other->address;
  dsm_os_poller_remove(post->poller, other->process);
  dsm_os_close(other->process);
  dsm_os_close(other->pipe);
  *other = (peer){.pipe = -1, .process = -1};
  return address;
}

/* The pipe of that member's driver, or -1 if there is none or it is unreachable. */
static int pipe_to(dsm_post *post, const dsm_member_shm *words) {
  uint64_t address = dsm_load_acquire_u64(&words->driver);
  uint32_t participant = dsm_sync_party_participant(dsm_driver_party(address));
  if (!address || participant > DSM_NODES_MAX) return -1;
  peer *other = &post->peers[participant];
  if (DSM_LIKELY(other->address == address)) return other->pipe;
  dsm_os_process process;
  dsm_post_forget(post, participant);
  if (!dsm_space_living(post->space, participant, &process)) return -1;
  other->pipe = dsm_os_pipe_reach(&process, (int)(address >> 32));
  if (other->pipe < 0) return -1;
  other->process = dsm_os_process_watch(&process);
  if (other->process >= 0)
    dsm_os_poller_add(post->poller, other->process, DSM_POST_PEERS + participant);
  other->address = address;
  return other->pipe;
}

/* Whether a link loses the message, or repeats it. */
static bool happens(uint16_t thousandths) {
  return thousandths && dsm_os_random_u64() % 1000 < thousandths;
}

static bool lose(dsm_member *member, const dsm_message *message) {
  dsm_trace(member, message, 0);
  return false;
}

bool dsm_post_send(dsm_post *post, dsm_member *member, dsm_message *message) {
  unsigned copies = 1;
  message->sent_ns = dsm_os_monotonic_ns();
  message->node = (uint8_t)post->node;
  if (!dsm_links_clean(post->space)) {
    unsigned to = dsm_group_driver(post->space, &member->group, message->to);
    dsm_link link = dsm_link_get(post->space, post->node, to);
    if (link.cut || happens(link.loss)) return lose(member, message);
    copies += happens(link.repeat);
    dsm_link_used(post->space, post->node, to, message->bytes);
  }
  int pipe = pipe_to(post, &member->group.replicas[message->to].state->member);
  if (pipe < 0) return lose(member, message);
  while (copies--)
    if (!dsm_os_pipe_write(pipe, message, message->bytes)) return lose(member, message);
  return true;
}

/* Queues a message that its link still delays. */
static bool hold_back(dsm_post *post, const dsm_message *message) {
  uint64_t due_ns = UINT64_MAX;
  if (dsm_links_clean(post->space) || message->node >= DSM_NODES_MAX ||
      dsm_link_passed(post->space, message->node, post->node, message->sent_ns, message->sent_ns,
                      &due_ns))
    return false;
  held *delayed =
      due_ns == UINT64_MAX || post->held_count == HELD_MAX ? NULL : malloc(sizeof *delayed);
  if (!delayed) return true; /* the link is cut, or there is no space */
  delayed->due_ns = due_ns;
  memcpy(&delayed->message, message, message->bytes);
  held **place = &post->held;
  while (*place && (*place)->due_ns <= due_ns) place = &(*place)->next;
  delayed->next = *place;
  *place = delayed;
  post->held_count++;
  return true;
}

static bool take_held(dsm_post *post, dsm_message *out) {
  held *first = post->held;
  if (DSM_LIKELY(!first) || first->due_ns > dsm_os_monotonic_ns()) return false;
  post->held = first->next;
  post->held_count--;
  memcpy(out, &first->message, first->message.bytes);
  free(first);
  return true;
}

/* Parses the next complete message from the input. */
static bool parse(dsm_post *post, dsm_message *out) {
  uint32_t left = post->end - post->begin;
  if (left < DSM_MESSAGE_HEAD_BYTES) return false;
  memcpy(out, post->inbox + post->begin, DSM_MESSAGE_HEAD_BYTES);
  if (out->bytes < DSM_MESSAGE_HEAD_BYTES || out->bytes > sizeof *out) {
    post->begin = post->end; /* foreign bytes; later input may be valid again */
    return false;
  }
  if (out->bytes > left) return false;
  memcpy(out, post->inbox + post->begin, out->bytes);
  post->begin += out->bytes;
  return true;
}

bool dsm_post_take(dsm_post *post, dsm_message *out) {
  if (take_held(post, out)) return true;
  for (;;) {
    while (parse(post, out))
      if (!hold_back(post, out)) return true;
    post->end -= post->begin;
    memmove(post->inbox, post->inbox + post->begin, post->end);
    post->begin = 0;
    size_t length = dsm_os_pipe_read(post->reader, post->inbox + post->end, INBOX_BYTES);
    if (length == 0) return false;
    post->end += (uint32_t)length;
  }
}

uint64_t dsm_post_due_ns(const dsm_post *post) {
  return post->held ? post->held->due_ns : UINT64_MAX;
}

dsm_post *dsm_post_open(const dsm_space *space, unsigned node, int poller) {
  dsm_post *post = calloc(1, sizeof *post);
  if (!post) return NULL;
  *post = (dsm_post){.space = space, .node = node, .reader = -1, .writer = -1, .poller = poller};
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++) post->peers[i] = (peer){.pipe = -1, .process = -1};
  if (dsm_os_pipe_open(&post->reader, &post->writer) &&
      dsm_os_poller_add(poller, post->reader, DSM_POST_INBOX))
    return post;
  dsm_post_close(post);
  return NULL;
}

void dsm_post_close(dsm_post *post) {
  if (!post) return;
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++) dsm_post_forget(post, i);
  while (post->held) {
    held *first = post->held;
    post->held = first->next;
    free(first);
  }
  dsm_os_close(post->reader);
  dsm_os_close(post->writer);
  free(post);
}
