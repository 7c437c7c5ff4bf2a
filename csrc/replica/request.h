/* Requests: changes of an agreed region on their way into its ordered log.
 *
 *   1 the client writes its request into the log of its home's seat, and wakes who drives the seat
 *   2 the members agree on a cut: up to which position a seat's requests come next
 *   3 whoever learns of the cut first moves these requests into the ordered log
 *   4 the client applies the ordered log to its home's copy, as in a sequential region
 *
 *   I  every member learns the same cuts in the same order, so it does not matter who moves them
 *   I  a request is moved once: its record in the ordered log names its place, so whoever takes
 *      that log's lock next knows what a killed one has moved
 *   I  a request is moved or withdrawn, never both; the ordered log's lock covers both
 *
 * operation             blocks                           killed
 * dsm_request           home's lock, room, ≤ wait_ms     the request is there or not
 * dsm_request_wait      ≤ wait_ms                        the request goes on
 * dsm_request_withdraw  the ordered log's lock           as above
 * dsm_requests_order    the same                         the next one goes on
 */
#ifndef DSM_REPLICA_REQUEST_H
#define DSM_REPLICA_REQUEST_H

#include "oplog.h"

/* Whether the ordered log has room for one more, and for all that wait for a decision: else those
 * who move them would wait, and they serve other groups too. For anybody. */
bool dsm_requests_fit(dsm_call *call, const dsm_group *group);

/* Writes the request. DSM_LOCK_TIMEOUT, DSM_STORE_FULL …: nothing was changed. DSM_RETRY: the same,
 * as too much of that seat waits for a decision. */
dsm_status dsm_request(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record);

/* Waits until it is in the ordered log; the record is then that log's. DSM_RETRY: not yet.
 * DSM_BEHIND: nobody knows any more (outcome.h). DSM_UNREACHABLE: withdrawn. */
dsm_status dsm_request_wait(dsm_call *call, const dsm_group *group, dsm_op *record);

/* It will never be moved. DSM_RETRY: it was already. */
dsm_status dsm_request_withdraw(dsm_call *call, const dsm_group *group, const dsm_op *record);

/* Moves the seat's requests up to that position, where they are not moved yet. DSM_RETRY: the
 * ordered log is full (dsm_make_room). */
dsm_status dsm_requests_order(dsm_call *call, const dsm_group *group, unsigned seat, uint64_t upto);
/* How many of a seat's requests were moved; or that the word is damaged, until it is counted anew.
 */
#define DSM_REQUESTS_UNKNOWN UINT64_MAX
uint64_t dsm_requests_ordered(const dsm_space *space, const dsm_group *group, unsigned seat);

/* Asks the home's member what a read must see by now: *stamp of the ordered log. DSM_RETRY: no
 * answer within wait_ms; *ticket, 0 at first, lets the next call go on. */
dsm_status dsm_read_round(dsm_call *call, const dsm_group *group, unsigned home, uint64_t *ticket,
                          uint64_t *stamp);
/* By the member: all who have asked up to `upto` must see that. */
void dsm_read_answer(const dsm_group *group, unsigned seat, uint64_t upto, uint64_t stamp);

/* What a seat's word says of its driver: a dsm_sync_party, and the number that the writing end of
 * his pipe has there (node/post.h). */
static inline uint64_t dsm_driver_address(dsm_sync_party party, uint32_t pipe) {
  return (uint64_t)pipe << 32 | party;
}

static inline dsm_sync_party dsm_driver_party(uint64_t address) {
  return (dsm_sync_party)address;
}

/* The node whose process drives; -1: nobody does. */
static inline int dsm_driver_node(uint64_t address) {
  return address ? (int)dsm_sync_party_participant(dsm_driver_party(address)) - 1 : -1;
}

/* The number of the wakeup socket at which the driver of a participant listens (os/os.h); it has
 * another one for protocols in Python. */
static inline uint64_t dsm_driver_socket(const dsm_space *space, uint32_t participant,
                                         bool custom) {
  uint32_t number = DSM_PARTICIPANTS_MAX * (custom ? 2 : 1) + participant;
  return space->config.cluster_id + number * 0x9E3779B97F4A7C15ull;
}

#endif
