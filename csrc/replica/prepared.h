/* Transactions over several ordered regions: two-phase commit, coordinated by the caller.
 *
 *   begin     stores the negated pid of the coordinator under the transaction's number, in a
 *             hidden region. A word that is not positive is undecided
 *   prepare   appends a record with a region's writes to its ordered log, region after region. No
 *             replica follows the log beyond that record, so the caller can validate its reads
 *   decide    sets the word to the regions that must commit, or deletes it, which aborts
 *
 *   I  one store decides for all regions, and every process that follows a log finds it
 *   I  a missing word means an abort; a number is never reused
 *   I  regions are prepared in the order of their numbers, so transactions cannot deadlock
 *   I  the word stays until every region's log has overwritten the record
 *
 * A process that reaches an undecided record aborts it if the coordinator is dead, or after a
 * timeout. A `blocking` transaction stays undecided until a process aborts it explicitly.
 */
#ifndef DSM_REPLICA_PREPARED_H
#define DSM_REPLICA_PREPARED_H

#include "oplog.h"

#define DSM_PREPARED_BLOCKING (1ull << 32)

/* A transaction's record has its number in `argument`, and these fields in `seen`. */
typedef enum dsm_prepared_field {
  DSM_PREPARED_COORDINATOR = 1, /* a dsm_sync_party; every request names its writer here too */
  DSM_PREPARED_WORDS = 2,       /* hidden region | index of the log's region << 16 | BLOCKING */
} dsm_prepared_field;

/* One write, followed by its key and value. The record's value is a sequence of these. */
typedef struct dsm_write_shm {
  uint32_t key_bytes;
  uint8_t key_kind, codec, operation, unused;
  uint64_t value_bytes;
} dsm_write_shm;
_Static_assert(sizeof(dsm_write_shm) == 16, "two words");

typedef enum dsm_verdict {
  DSM_VERDICT_NONE, /* not decided yet */
  DSM_VERDICT_COMMIT,
  DSM_VERDICT_ABORT,
} dsm_verdict;

/* Whether the process that wrote a transaction's record or a request is still attached. */
bool dsm_op_writer_is_alive(const dsm_space *space, const dsm_op *record);

/* Reads the current decision without blocking. *due_ns is the time to check again. */
dsm_status dsm_prepared_poll(dsm_call *call, const dsm_op *record, dsm_verdict *verdict,
                             uint64_t *due_ns);

/* Returns the write at *at of a committed record as a separate record. False at the end. */
bool dsm_prepared_next(const dsm_op *record, uint64_t *at, dsm_op *out);

/* Like dsm_oplog_write, but also removes the decision of a transaction whose slot is overwritten. A
 * kill between the two steps leaves the word to dsm_prepared_sweep. */
dsm_status dsm_prepared_overwrite(dsm_call *call, const dsm_group *group, unsigned log,
                                  uint64_t tail, dsm_op *record);

/* Removes the words that no record refers to, unless their coordinator may still write one. Only
 * kills leave such words. It may be killed anywhere, and the caller holds no lock. */
dsm_status dsm_prepared_sweep(dsm_call *call);

#endif
