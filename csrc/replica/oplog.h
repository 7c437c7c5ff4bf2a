/* The log of a replicated region: a ring of records, each committed by one store to the tail.
 *
 *   I  only a record's outcome ever changes. Its slot is reused once every replica that has not
 *      lost its position has applied it (submit.h)
 *   I  a record's checksum is salted with its position. A record that is being replaced, is corrupt
 *      or belongs to another log is thus detected and never applied
 *   I  data that does not fit in a slot is a payload, stored as an object of a hidden region. The
 *      slot names the payload from before its creation until the slot is reused, so a kill cannot
 *      leak it
 *
 *   operation        needs           if killed
 *   dsm_oplog_write  the log's lock  the record is complete or absent
 *   dsm_oplog_read   nothing         leaves nothing
 */
#ifndef DSM_REPLICA_OPLOG_H
#define DSM_REPLICA_OPLOG_H

#include "../stripe/object.h"
#include "group.h"

#define DSM_OP_BYTES 144u /* space for sums, key and value; longer records use a payload */

typedef enum dsm_op_kind {
  DSM_OP_PUT = 1,
  DSM_OP_DELETE = 2,
  DSM_OP_ADD = 3,
  DSM_OP_NONE = 4,        /* a request that was withdrawn; it changes nothing */
  DSM_OP_TRANSACTION = 5, /* several writes that apply if committed (prepared.h) */
} dsm_op_kind;

#define DSM_OP_ELSEWHERE 1u /* the bytes start with the payload's number (payload.h) */
#define DSM_OP_COUNTED 2u   /* the sums that the writer had seen precede the key */
#define DSM_OP_CONDITION 4u /* applies only if the key's version is `argument` (0: absent) */
#define DSM_OP_OUTLINED 8u  /* the payload number is followed by a fallback for a lost payload */

typedef struct dsm_op_shm {
  uint64_t check; /* checksum of `stamp` and all following fields */
  /* Ordered log only: the record's status and result, which are equal at every replica. */
  dsm_atomic_u64 outcome, result;
  dsm_atomic_u64 payload; /* the slot's latest payload, or 0; set before that object is stored */
  dsm_atomic_u64 awaited; /* the timestamp, while the writer still needs this outcome (outcome.h) */
  uint64_t stamp;
  uint64_t written_ns;               /* CLOCK_MONOTONIC; link delays count from this time */
  uint64_t seen[DSM_GROUP_SIZE_MAX]; /* the vector clock of the writer's replica */
  uint64_t argument; /* the expected version; for an addition, the delta or the sum */
  uint16_t key_bytes, value_bytes;
  uint8_t key_kind, codec, operation, home_flags; /* home << 4 | flags */
  uint8_t bytes[DSM_OP_BYTES];
} dsm_op_shm;
_Static_assert(sizeof(dsm_op_shm) == DSM_OPLOG_SLOT_BYTES, "four lines");

#define DSM_OP_ARRIVED 1u /* a value of sent_ns: the record has reached the log */
#define DSM_OPLOG_SLOTS 1024u

/* A record in private memory, as a writer or applier holds it. Its pointers are borrowed. */
typedef struct dsm_op {
  uint64_t stamp, written_ns, argument;
  uint64_t seen[DSM_GROUP_SIZE_MAX];
  int64_t sums[DSM_GROUP_SIZE_MAX]; /* with COUNTED */
  dsm_key key;                      /* points at the target replica, once that is known */
  dsm_value value;
  dsm_part *parts;       /* the value's parts, with space for DSM_MERGE_PARTS more */
  dsm_part own_parts[3]; /* storage for the parts of a record that was read */
  uint64_t payload;      /* with DSM_OP_ELSEWHERE: the payload's number */
  uint64_t total;        /* for an addition: the resulting value at the home replica */
  uint64_t sent_ns;      /* when it was sent to an ordered log over an emulated link; initially 0 */
  uint64_t position;
  dsm_status outcome; /* set once this process has applied the record */
  uint8_t operation, home, flags, log;
  dsm_op_shm copy; /* a copy of the slot, into which key and value point */
} dsm_op;

static inline dsm_op_shm *dsm_oplog_slot(const dsm_group *group, unsigned log, uint64_t position) {
  return group->logs[log].records + position % DSM_OPLOG_SLOTS;
}

/* Reads the tail, which is the position of the next record. */
dsm_status dsm_oplog_tail(dsm_call *call, const dsm_oplog *log, uint64_t *tail);

/* Records a payload's number in the next slot before the payload is stored. This function and the
 * next need the log's lock. */
void dsm_oplog_announce(const dsm_group *group, unsigned log, uint64_t tail, uint64_t payload);
/* Draws the record's timestamp and appends it. The log must have space, and the record must fit. */
dsm_status dsm_oplog_write(dsm_call *call, const dsm_group *group, unsigned log, dsm_op *record);

/* True if the payload number, sums, key and value fit in a slot. */
static inline bool dsm_op_fits(const dsm_op *record) {
  return (record->flags & DSM_OP_ELSEWHERE ? sizeof record->payload : 0) +
             (record->flags & DSM_OP_COUNTED ? sizeof record->sums : 0) + record->key.length +
             record->value.length <=
         DSM_OP_BYTES;
}

/* Copies the record at `position`. Returns DSM_RETRY if the slot has been reused. */
dsm_status dsm_oplog_read(const dsm_group *group, unsigned log, uint64_t position, dsm_op *out);

/* True if the writer cannot compute the outcome itself: the record is a request, or its result
 * depends on the current value. */
static inline bool dsm_op_is_awaited(const dsm_group *group, const dsm_op *record) {
  return dsm_group_ordered(group) && record->operation != DSM_OP_NONE &&
         (record->log != 0 || record->operation == DSM_OP_ADD ||
          record->operation == DSM_OP_DELETE || record->flags & DSM_OP_CONDITION);
}

#endif
