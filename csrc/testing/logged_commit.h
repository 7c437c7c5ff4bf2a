/* Two-phase commit with presumed abort: the coordinator and the participant of one transaction.
 *
 * This protocol decides in a durable log and is offered to simulations by dsm_native.testing.
 * Regions use two_phase_commit.h, which has no log. A C file can include only one of the two.
 *
 * Source: Mohan, Lindsay, Obermarck, "Transaction Management in the R* Distributed Database
 * Management System" (1986), section 3, presumed abort with the read-only vote. Deciding by one
 * compare-and-swap word follows Guo et al., "Cornus" (2022).
 *
 *   I  a participant votes yes only after its PREPARED record is durable
 *   I  a commit is announced only after the COMMIT record or the decision word holds it
 *   I  a node that has no record of a transaction answers ABORT
 *   I  a prepared participant never decides on its own
 *
 * The code is pure: the caller owns every struct, passes `now_us` and performs the outputs. One
 * thread at a time per struct. Send `once_durable` messages only after every record output by this
 * call or an earlier one is durable. A record that is not `forced` may safely be lost. Nodes are
 * numbered 0 to 63, so a set of nodes fits in one word.
 */
#ifndef DSM_TESTING_LOGGED_COMMIT_H
#define DSM_TESTING_LOGGED_COMMIT_H

#include "../base/status.h"

#include <stdbool.h>
#include <stdint.h>

enum { DSM_LOGGED_NODES_MAX = 64, DSM_LOGGED_RECORDS_MAX = 2 };

typedef enum dsm_logged_kind {
  DSM_LOGGED_PREPARE = 1,
  DSM_LOGGED_VOTE,
  DSM_LOGGED_COMMIT,
  DSM_LOGGED_ABORT,
  DSM_LOGGED_ACKNOWLEDGE,
  DSM_LOGGED_INQUIRE,
} dsm_logged_kind;

typedef enum dsm_logged_vote {
  DSM_LOGGED_VOTE_NONE,
  DSM_LOGGED_VOTE_YES,
  DSM_LOGGED_VOTE_NO,
  DSM_LOGGED_VOTE_READ_ONLY,
} dsm_logged_vote;

typedef enum dsm_logged_outcome {
  DSM_LOGGED_OUTCOME_NONE,
  DSM_LOGGED_OUTCOME_COMMITTED,
  DSM_LOGGED_OUTCOME_ABORTED,
} dsm_logged_outcome;

typedef struct dsm_logged_message {
  uint64_t transaction;
  uint32_t kind;
  uint32_t vote;
  uint32_t from, to;
} dsm_logged_message;

/* Log records. COMMIT and END are the coordinator's, the others the participant's. */
typedef enum dsm_logged_record_kind {
  DSM_RECORD_PREPARED = 1,
  DSM_RECORD_COMMITTED,
  DSM_RECORD_ABORTED,
  DSM_RECORD_COMMIT,
  DSM_RECORD_END,
} dsm_logged_record_kind;

typedef struct dsm_logged_record {
  uint64_t transaction;
  uint64_t participants; /* COMMIT: the nodes that must acknowledge */
  uint32_t kind;
  uint32_t coordinator; /* PREPARED: the node to ask after a crash */
  bool forced;
} dsm_logged_record;

typedef struct dsm_logged_outputs {
  dsm_logged_message now[DSM_LOGGED_NODES_MAX];
  dsm_logged_message once_durable[DSM_LOGGED_NODES_MAX];
  dsm_logged_record records[DSM_LOGGED_RECORDS_MAX];
  uint32_t now_count, once_durable_count, record_count;
  dsm_logged_outcome outcome; /* the transaction's outcome, reported once per side */
  bool outcome_once_durable;  /* report the outcome only after the records are durable */
  bool vote_wanted;           /* participant: answer with dsm_logged_participant_vote */
  /* Non-blocking mode: compare-and-swap the decision word to this value, and pass the word's
   * resulting value to this side's `_decided` function. */
  dsm_logged_outcome decide;
} dsm_logged_outputs;

typedef struct dsm_logged_options {
  uint64_t vote_timeout_us;    /* coordinator: abort when a vote is missing this long */
  uint64_t work_timeout_us;    /* participant: abort when PREPARE is missing this long */
  uint64_t resend_us;          /* coordinator: repeat PREPARE and COMMIT */
  uint64_t inquire_timeout_us; /* prepared participant: inquire or decide after this long */
  bool non_blocking;
} dsm_logged_options;

typedef enum dsm_logged_coordinator_state {
  DSM_LOGGED_COORDINATOR_IDLE,
  DSM_LOGGED_COORDINATOR_PREPARING,
  DSM_LOGGED_COORDINATOR_DECIDING, /* non-blocking mode: the word is being swapped */
  DSM_LOGGED_COORDINATOR_COMMITTING,
  DSM_LOGGED_COORDINATOR_DONE,
} dsm_logged_coordinator_state;

typedef struct dsm_logged_coordinator {
  dsm_logged_options options;
  uint64_t transaction;
  uint64_t participants, yes, read_only, refused, acknowledged;
  uint64_t deadline_us, resend_at_us;
  uint32_t node;
  dsm_logged_coordinator_state state;
  dsm_logged_outcome outcome;
} dsm_logged_coordinator;

/* `participants` is a set of node numbers and may contain the coordinator's own. */
dsm_status dsm_logged_coordinator_init(dsm_logged_coordinator *coordinator, uint64_t transaction,
                                       uint32_t node, uint64_t participants,
                                       const dsm_logged_options *options);
dsm_status dsm_logged_coordinator_begin(dsm_logged_coordinator *coordinator, uint64_t now_us,
                                        dsm_logged_outputs *outputs);
/* Aborts at the application's request. Returns DSM_RETRY once all votes have arrived. */
dsm_status dsm_logged_coordinator_abort(dsm_logged_coordinator *coordinator,
                                        dsm_logged_outputs *outputs);
dsm_status dsm_logged_coordinator_receive(dsm_logged_coordinator *coordinator,
                                          const dsm_logged_message *message, uint64_t now_us,
                                          dsm_logged_outputs *outputs);
void dsm_logged_coordinator_tick(dsm_logged_coordinator *coordinator, uint64_t now_us,
                                 dsm_logged_outputs *outputs);
dsm_status dsm_logged_coordinator_decided(dsm_logged_coordinator *coordinator,
                                          dsm_logged_outcome held, uint64_t now_us,
                                          dsm_logged_outputs *outputs);
/* After a restart, pass the transaction's COMMIT and END records in log order to an initialized
 * coordinator, then tick it. A transaction without a COMMIT record needs no coordinator. Returns
 * DSM_CORRUPT for a record that a coordinator never writes. */
dsm_status dsm_logged_coordinator_recover(dsm_logged_coordinator *coordinator,
                                          const dsm_logged_record *record);
/* Builds the answer of a node that has no record of the transaction, and returns true if one is
 * due. `held` is DSM_LOGGED_OUTCOME_ABORTED (presumed abort). In non-blocking mode it is the value
 * of the decision word, because the COMMIT record may be lost after the decision. */
bool dsm_logged_coordinator_presume(const dsm_logged_message *message, dsm_logged_outcome held,
                                    dsm_logged_message *answer);

typedef enum dsm_logged_participant_state {
  DSM_LOGGED_PARTICIPANT_WORKING,
  DSM_LOGGED_PARTICIPANT_ASKED, /* PREPARE arrived, the application has not voted yet */
  DSM_LOGGED_PARTICIPANT_PREPARED,
  DSM_LOGGED_PARTICIPANT_COMMITTED,
  DSM_LOGGED_PARTICIPANT_ABORTED,
  DSM_LOGGED_PARTICIPANT_READ_ONLY,
} dsm_logged_participant_state;

typedef struct dsm_logged_participant {
  dsm_logged_options options;
  uint64_t transaction;
  uint64_t deadline_us; /* WORKING, ASKED: abort; PREPARED: inquire or decide */
  uint32_t node, coordinator;
  dsm_logged_participant_state state;
} dsm_logged_participant;

dsm_status dsm_logged_participant_init(dsm_logged_participant *participant, uint64_t transaction,
                                       uint32_t node, uint32_t coordinator,
                                       const dsm_logged_options *options, uint64_t now_us);
/* Returns DSM_CORRUPT, without changing state, for a COMMIT of an unprepared transaction. */
dsm_status dsm_logged_participant_receive(dsm_logged_participant *participant,
                                          const dsm_logged_message *message, uint64_t now_us,
                                          dsm_logged_outputs *outputs);
dsm_status dsm_logged_participant_vote(dsm_logged_participant *participant, dsm_logged_vote vote,
                                       uint64_t now_us, dsm_logged_outputs *outputs);
void dsm_logged_participant_tick(dsm_logged_participant *participant, uint64_t now_us,
                                 dsm_logged_outputs *outputs);
dsm_status dsm_logged_participant_decided(dsm_logged_participant *participant,
                                          dsm_logged_outcome held, dsm_logged_outputs *outputs);
/* After a restart: feed the transaction's records in log order, then tick. A transaction without a
 * PREPARED record is aborted, because its work was lost with the process. */
dsm_status dsm_logged_participant_recover(dsm_logged_participant *participant,
                                          const dsm_logged_record *record);

void dsm_logged_outputs_clear(dsm_logged_outputs *outputs);

/* Shared by the two sides. */
void dsm__logged_send(dsm_logged_message *list, uint32_t *count, uint64_t transaction,
                      uint32_t kind, uint32_t from, uint32_t to, uint32_t vote);
void dsm__logged_log(dsm_logged_outputs *outputs, uint64_t transaction, uint32_t kind,
                     uint32_t coordinator, uint64_t participants, bool forced);

#endif
