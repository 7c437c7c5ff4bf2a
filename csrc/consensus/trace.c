/* Puts the description of a message into the trace queue. */
#include "trace.h"

#include <stdio.h>

#include "../sync/sync_queue.h"

static bool open_queue(dsm_member *member) {
  char name[DSM_SYNC_NAME_BYTES] = {0}; /* internal names start with a zero byte */
  int bytes = snprintf(name + 1, sizeof name - 1, "trace.%u", member->group.region);
  dsm_call call = dsm_call_make(member->space, DSM_LOCK_SLICE_MS);
  dsm_sync_request request = {
      .kind = DSM_SYNC_QUEUE, .name = name, .name_bytes = (uint32_t)bytes + 1};
  request.settings[DSM_SYNC_QUEUE_MAXSIZE] = DSM_TRACE_SLOTS;
  return dsm_sync_open(&call, &request, &member->trace) == DSM_OK;
}

void dsm_trace_write(dsm_member *member, const dsm_message *message, uint64_t received_ns) {
  char item[DSM_SYNC_ITEM_BYTES];
  if (!member->trace.record && !open_queue(member)) return;
  dsm_call call = dsm_call_make(member->space, 0);
  const dsm_group *group = &member->group;
  dsm_trace_item head = {.sent_ns = message->sent_ns,
                         .received_ns = received_ns,
                         .epoch = message->epoch,
                         .from_member = message->from,
                         .to_member = message->to,
                         .from = (uint8_t)dsm_group_driver(member->space, group, message->from),
                         .to = (uint8_t)dsm_group_driver(member->space, group, message->to)};
  memcpy(item, &head, DSM_TRACE_HEAD_BYTES);
  int length;
  if (message->kind == DSM_MESSAGE_PROPOSE) {
    uint64_t packed;
    memcpy(&packed, message->body, sizeof packed);
    dsm_cut cut = dsm_cut_unpack(packed);
    length = snprintf(item + DSM_TRACE_HEAD_BYTES, sizeof item - DSM_TRACE_HEAD_BYTES,
                      "propose replica %u up to %llu", cut.replica, (unsigned long long)cut.upto);
  } else {
    length = member->protocol->describe(message, item + DSM_TRACE_HEAD_BYTES,
                                        sizeof item - DSM_TRACE_HEAD_BYTES);
  }
  uint32_t bytes = DSM_TRACE_HEAD_BYTES + (length > 0 ? (uint32_t)length : 0);
  if (bytes >= sizeof item) bytes = sizeof item - 1;
  bool more;
  if (dsm_sync_queue_put(&call, &member->trace, DSM_CODEC_BYTES, item, bytes, &more) == DSM_OK)
    dsm_sync_wake(&member->trace, 0, 1);
}
