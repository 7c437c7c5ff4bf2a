/* Tracks a node's current process for a sender, and manages the mailbox between them. */
#include "sender.h"

#include "../mem/backing.h"
#include "registry.h"

uint32_t dsm_sender_serving(dsm_call *call, uint32_t node) {
  const dsm_participant_shm *slot = dsm_space_participant(call->space, 1 + node);
  bool retired;
  if (dsm_load_acquire_u32(&slot->kind) == DSM_PARTICIPANT_NODE &&
      dsm_registry_ended(call->space, 1 + node))
    dsm_registry_retire(call, 1 + node, &retired);
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  return dsm_load_acquire_u32(&slot->kind) == DSM_PARTICIPANT_NODE &&
                 dsm_load_acquire_u32(&slot->ready) == 1
             ? incarnation
             : 0;
}

dsm_status dsm_sender_populate(dsm_call *call, uint32_t node) {
  const dsm_space *space = call->space;
  const dsm_layout *layout = &space->layout;
  if (space->participant >= layout->observers_first && space->participant < layout->backed_slots)
    return dsm_fail(call, DSM_TOO_MANY, "attached processes", -1, -1, DSM_CLIENTS_MAX, 0);
  if (space->participant >= layout->sender_max)
    return dsm_fail(call, DSM_TOO_MANY,
                    "attached processes that submit tasks (the cluster was created under an "
                    "address space limit)",
                    -1, -1, layout->sender_max - layout->clients_first, 0);
  const dsm_mailboxes_shm *all = dsm_space_mailboxes(space);
  const dsm_mailbox_shm *box = dsm_space_mailbox(space, space->participant, node);
  uint64_t offset = (uint64_t)((const uint8_t *)box - space->control.base);
  dsm_status status = dsm_backing_acquire(call, &space->control, offset, sizeof *box);
  offset = (uint64_t)((const uint8_t *)&all->traces[node] - space->control.base);
  if (status == DSM_OK)
    status = dsm_backing_acquire(call, &space->control, offset, sizeof all->traces[node]);
  return dsm_fail_if_full(call, status, "no space for a mailbox", (int)node, sizeof *box);
}

static uint64_t session_with(const dsm_space *space, uint32_t incarnation) {
  const dsm_participant_shm *self = dsm_space_participant(space, space->participant);
  return (uint64_t)dsm_load_relaxed_u32(&self->incarnation) << 32 | incarnation;
}

void dsm_sender_open(dsm_call *call, uint32_t node, uint32_t incarnation) {
  const dsm_space *space = call->space;
  dsm_mailbox_open(dsm_space_mailboxes(space), dsm_space_mailbox(space, space->participant, node),
                   space->participant, node, session_with(space, incarnation));
}

bool dsm_sender_valid(dsm_call *call, uint32_t node, uint32_t incarnation) {
  const dsm_space *space = call->space;
  return dsm_mailbox_valid(dsm_space_mailboxes(space),
                           dsm_space_mailbox(space, space->participant, node), space->participant,
                           node, session_with(space, incarnation));
}
