/* Items that await redelivery, by priority and then in their original order.
 *
 * Their claims form a pairing heap (Fredman, Sedgewick, Sleator and Tarjan, 1986). An insertion
 * costs one comparison, and removing the first item costs about log n. The heap and its size are
 * derived state, which dsm__queue_count_claims rebuilds.
 */
#include "sync_queue_chain.h"

static dsm_status at(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                     dsm_sync_claim_shm **out) {
  if (!dsm_sync_block_ours(call->space, sync, claim >> DSM__CLAIM_BITS))
    return dsm_sync_fail_corrupt(call, sync, "a redelivery entry of the queue is corrupt");
  *out = dsm__queue_claim(call->space, claim);
  return DSM_OK;
}

/* Merges two heaps. 0 is the empty heap. */
static dsm_status join(dsm_call *call, const dsm_sync *sync, uint32_t one, uint32_t other,
                       uint32_t *first) {
  dsm_sync_claim_shm *above, *below;
  uint64_t position, later, child;
  *first = one ? one : other;
  if (one == 0 || other == 0) return DSM_OK;
  DSM_TRY(at(call, sync, one, &above));
  DSM_TRY(at(call, sync, other, &below));
  DSM_TRY(dsm__queue_read(call, sync, &above->position, &position));
  DSM_TRY(dsm__queue_read(call, sync, &below->position, &later));
  int order = dsm_sync_priority_compare(above->priority, below->priority);
  bool is_reversed = order ? order > 0
                     : later == position
                         ? below->turn < above->turn
                         : ((later - position) & DSM_SEAL_VALUE_MASK) > DSM_SEAL_VALUE_MASK / 2;
  dsm_sync_claim_shm *parent = is_reversed ? below : above;
  *first = is_reversed ? other : one;
  DSM_TRY(dsm__queue_read(call, sync, &parent->child, &child));
  dsm_sync_set(call->space, &(is_reversed ? above : below)->next, child);
  dsm_sync_set(call->space, &parent->child, is_reversed ? one : other);
  return DSM_OK;
}

dsm_status dsm__queue_again_add(dsm_call *call, const dsm_sync *sync, uint32_t claim) {
  dsm_atomic_u64 *again = &sync->record->far_words[DSM__QUEUE_FIRST_AGAIN];
  uint64_t first;
  uint32_t joined;
  DSM_TRY(dsm__queue_read(call, sync, again, &first));
  dsm_sync_set(call->space, &dsm__queue_claim(call->space, claim)->child, 0);
  DSM_TRY(join(call, sync, (uint32_t)first, claim, &joined));
  dsm_sync_set(call->space, again, joined);
  return DSM_OK;
}

dsm_status dsm__queue_again_priority(dsm_call *call, const dsm_sync *sync, dsm_sync_priority *out) {
  dsm_sync_claim_shm *claim;
  uint64_t first;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_FIRST_AGAIN], &first));
  DSM_TRY(at(call, sync, (uint32_t)first, &claim));
  *out = claim->priority;
  return DSM_OK;
}

/* The root's children are merged in pairs, and the pairs are then merged from last to first. */
dsm_status dsm__queue_again_take(dsm_call *call, const dsm_sync *sync, uint32_t *claim) {
  dsm_atomic_u64 *again = &sync->record->far_words[DSM__QUEUE_FIRST_AGAIN];
  dsm_sync_claim_shm *found;
  uint64_t first, left, other, pairs = 0;
  uint32_t joined = 0;
  DSM_TRY(dsm__queue_read(call, sync, again, &first));
  *claim = (uint32_t)first;
  DSM_TRY(at(call, sync, *claim, &found));
  DSM_TRY(dsm__queue_read(call, sync, &found->child, &left));
  while (left) {
    uint64_t one = left;
    DSM_TRY(at(call, sync, (uint32_t)one, &found));
    DSM_TRY(dsm__queue_read(call, sync, &found->next, &other));
    left = 0;
    if (other) {
      DSM_TRY(at(call, sync, (uint32_t)other, &found));
      DSM_TRY(dsm__queue_read(call, sync, &found->next, &left));
    }
    DSM_TRY(join(call, sync, (uint32_t)one, (uint32_t)other, &joined));
    dsm_sync_set(call->space, &dsm__queue_claim(call->space, joined)->next, pairs);
    pairs = joined;
  }
  for (joined = 0; pairs; pairs = left) {
    DSM_TRY(
        dsm__queue_read(call, sync, &dsm__queue_claim(call->space, (uint32_t)pairs)->next, &left));
    DSM_TRY(join(call, sync, joined, (uint32_t)pairs, &joined));
  }
  dsm_sync_set(call->space, again, joined);
  return DSM_OK;
}
