/* The log of a replicated region: a ring of records, each committed by one store to the tail.
 *
 *   I  only a record's outcome ever changes. Its slot is reused once every seat that has not lost
 *      its place has applied it (submit.h)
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

#define DSM_OP_BYTES 144u /* of sums, key and value together; more is an object elsewhere */

typedef enum dsm_op_kind {
  DSM_OP_PUT = 1,
  DSM_OP_DELETE = 2,
  DSM_OP_ADD = 3,
  DSM_OP_NONE = 4,        /* a request that was withdrawn; it changes nothing */
  DSM_OP_TRANSACTION = 5, /* several writes, if they are decided (prepared.h) */
} dsm_op_kind;

#define DSM_OP_ELSEWHERE 1u /* the bytes begin with the number of the payload (payload.h) */
#define DSM_OP_COUNTED 2u   /* the sums that it has seen come before the key */
#define DSM_OP_CONDITION 4u /* only if the key has the version `argument`; 0: if it is absent */
#define DSM_OP_OUTLINED 8u  /* behind that number is what the record does if its payload is lost */

typedef struct dsm_op_shm {
  uint64_t check; /* over `stamp` and all that follows */
  /* What came of it, the same at every copy: a dsm_status and one value. Of the ordered log. */
  dsm_atomic_u64 outcome, result;
  dsm_atomic_u64 payload; /* the object that the slot has named last, or 0; stored before that */
  dsm_atomic_u64 awaited; /* the stamp, while its writer is to find the outcome here (outcome.h) */
  uint64_t stamp;
  uint64_t written_ns;               /* CLOCK_MONOTONIC; links delay from here on */
  uint64_t seen[DSM_GROUP_SIZE_MAX]; /* stamps that its seat had applied of each log */
  uint64_t argument; /* the version asked for; of an addition what is added, or the sum */
  uint16_t key_bytes, value_bytes;
  uint8_t key_kind, codec, operation, home_flags; /* home << 4 | flags */
  uint8_t bytes[DSM_OP_BYTES];
} dsm_op_shm;
_Static_assert(sizeof(dsm_op_shm) == DSM_OPLOG_SLOT_BYTES, "four lines");

#define DSM_OP_ARRIVED 1u /* as sent_ns */
#define DSM_OPLOG_SLOTS 1024u

/* A record as who writes or applies it has it. Pointers are borrowed. */
typedef struct dsm_op {
  uint64_t stamp, written_ns, argument;
  uint64_t seen[DSM_GROUP_SIZE_MAX];
  int64_t sums[DSM_GROUP_SIZE_MAX]; /* with COUNTED */
  dsm_key key;                      /* of the copy that it is applied to, once that is known */
  dsm_value value;
  dsm_part *parts;       /* of the value, with room for DSM_MERGE_PARTS more */
  dsm_part own_parts[3]; /* of one that was read */
  uint64_t payload;      /* with ELSEWHERE: its number */
  uint64_t total;        /* of an addition: what its home has by then */
  uint64_t sent_ns;      /* to an ordered log, by an emulated link; 0 at first */
  uint64_t position;
  dsm_status outcome; /* once this process has applied it */
  uint8_t operation, home, flags, log;
  dsm_op_shm copy; /* of the slot; what key and value point to */
} dsm_op;

static inline dsm_op_shm *dsm_oplog_slot(const dsm_group *group, unsigned log, uint64_t position) {
  return group->logs[log].records + position % DSM_OPLOG_SLOTS;
}

/* The tail: the position of the next record. */
dsm_status dsm_oplog_tail(dsm_call *call, const dsm_oplog *log, uint64_t *tail);

/* Has the next slot name a payload before it is put. The log's lock is held, here and below. */
void dsm_oplog_announce(const dsm_group *group, unsigned log, uint64_t tail, uint64_t payload);
/* Draws the record's stamp and appends it, where there is room. It must fit. */
dsm_status dsm_oplog_write(dsm_call *call, const dsm_group *group, unsigned log, dsm_op *record);

/* Whether the number of its payload, sums, key and value fit a slot. */
static inline bool dsm_op_fits(const dsm_op *record) {
  return (record->flags & DSM_OP_ELSEWHERE ? sizeof record->payload : 0) +
             (record->flags & DSM_OP_COUNTED ? sizeof record->sums : 0) + record->key.length +
             record->value.length <=
         DSM_OP_BYTES;
}

/* Copies the record at that position. DSM_RETRY: the slot holds another one by now. */
dsm_status dsm_oplog_read(const dsm_group *group, unsigned log, uint64_t position, dsm_op *out);

/* Whether its writer cannot tell by himself what comes of it: a request, or one that is judged. */
static inline bool dsm_op_is_awaited(const dsm_group *group, const dsm_op *record) {
  return dsm_group_ordered(group) && record->operation != DSM_OP_NONE &&
         (record->log != 0 || record->operation == DSM_OP_ADD ||
          record->operation == DSM_OP_DELETE || record->flags & DSM_OP_CONDITION);
}

#endif
