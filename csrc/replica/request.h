/* Requests: changes of a consensus region on their way into its ordered log.
 *
 *   1 the client writes its request into the log of its home member and wakes that member's driver
 *   2 the members decide a cut: the position up to which a member's requests come next
 *   3 a member that learns of the cut publishes it and wakes the waiting clients (waiters.h)
 *   4 a client moves all decided requests into the ordered log
 *   5 the client applies the ordered log to its home replica, and then to the others
 *
 * Members do steps 2 and 3, which take no lock, so a stopped member blocks no other process. The
 * applier (node/applier.h) does steps 4 and 5 when no client does.
 *
 *   I  all members learn the same cuts in the same order, so any of them may publish a cut
 *   I  a request is moved once. Its record in the ordered log names its position, so the next
 *      holder of that log's lock knows what a killed process has moved
 *   I  a request is moved or withdrawn, never both. The ordered log's lock covers both. While a
 *      stopped process holds it, an undecided request is withdrawn under its home's lock instead
 *
 * operation             blocks                  killed
 * dsm_request           the home's lock         the request is there or not
 * dsm_requests_decide   no                      the next member publishes the cut
 * dsm_request_wait      at most wait_ms         the request continues
 * dsm_request_withdraw  the ordered log's lock  the request is withdrawn or continues
 * dsm_requests_advance  the ordered log's lock  the next caller continues
 *
 * On disturbed links, a replica follows the ordered log only as far as its member knows. A side
 * that is cut off would otherwise learn through memory what no link has delivered.
 */
#ifndef DSM_REPLICA_REQUEST_H
#define DSM_REPLICA_REQUEST_H

#include "oplog.h"

/* Whether the ordered log has space for one more request and for all that wait for a decision. */
bool dsm_requests_fit(dsm_call *call, const dsm_group *group);

/* Writes the request. A failure changes nothing. Returns DSM_RETRY if the home has too many
 * requests that are not ordered yet. */
dsm_status dsm_request(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record);

/* Waits for the decision and moves the request into the ordered log. `record` then describes the
 * record in that log. Errors:
 *   DSM_RETRY        the request is not decided yet
 *   DSM_BEHIND       the outcome is lost (outcome.h)
 *   DSM_UNREACHABLE  the request was withdrawn
 *   DSM_STORE_FULL   too many members cannot save their state
 */
dsm_status dsm_request_wait(dsm_call *call, const dsm_group *group, dsm_op *record);

/* Ensures that the request never takes effect. DSM_RETRY: it was moved already. */
dsm_status dsm_request_withdraw(dsm_call *call, const dsm_group *group, const dsm_op *record);

/* Withdraws all requests of dead processes that are not moved yet, so that none of them takes
 * effect under the next holder of a user's lock. It locks nothing if there are none. After a kill
 * or a DSM_LOCK_TIMEOUT, the remaining requests of each process are a prefix of its requests. */
dsm_status dsm_requests_withdraw_abandoned(dsm_call *call, const dsm_group *group);

/* Publishes that a member's requests before `upto` are decided. All earlier cuts must be
 * published. */
void dsm_requests_decide(const dsm_space *space, const dsm_group *group, unsigned replica,
                         uint64_t upto);
/* The number of a member's requests that are decided. */
uint64_t dsm_requests_decided(const dsm_space *space, const dsm_group *group, unsigned replica);
/* Whether a decided request is not in the ordered log yet. */
bool dsm_requests_pending(const dsm_space *space, const dsm_group *group);
/* Moves all decided requests into the ordered log. DSM_RETRY: that log stayed full. */
dsm_status dsm_requests_advance(dsm_call *call, const dsm_group *group);

/* The number of a member's requests that were moved, or DSM_REQUESTS_UNKNOWN if it is corrupt. */
#define DSM_REQUESTS_UNKNOWN UINT64_MAX
uint64_t dsm_requests_ordered(const dsm_space *space, const dsm_group *group, unsigned replica);

/* Asks the home's member which *stamp of the ordered log a read must see. DSM_RETRY: no answer came
 * within wait_ms. *ticket is 0 at first and lets the next call continue. */
dsm_status dsm_read_round(dsm_call *call, const dsm_group *group, unsigned home, uint64_t *ticket,
                          uint64_t *stamp);
/* Called by the member: reads with tickets up to `upto` must see that many ordered records. */
void dsm_read_answer(const dsm_group *group, unsigned replica, uint64_t upto, uint64_t records);

/* A member's `driver` word: a dsm_sync_party and the descriptor of its pipe (node/transport.h). */
static inline uint64_t dsm_driver_address(dsm_sync_party party, uint32_t pipe) {
  return (uint64_t)pipe << 32 | party;
}

static inline dsm_sync_party dsm_driver_party(uint64_t address) {
  return (dsm_sync_party)address;
}

/* The node whose process drives the member, or -1. */
static inline int dsm_driver_node(uint64_t address) {
  return address ? (int)dsm_sync_party_participant(dsm_driver_party(address)) - 1 : -1;
}

/* The id of the wakeup socket on which a participant's driver listens (os/os.h). Protocols written
 * in Python use a separate socket. */
static inline uint64_t dsm_driver_socket(const dsm_space *space, uint32_t participant,
                                         bool custom) {
  uint32_t number = DSM_PARTICIPANTS_MAX * (custom ? 2 : 1) + participant;
  return space->config.cluster_id + number * 0x9E3779B97F4A7C15ull;
}

#endif
