/* The rules for applying a record to a replica's object, and for merging objects of two replicas.
 *
 * A value in a replica ends with the timestamp of the latest record that changed it. If the key was
 * ever added to, its sums (dsm_sums_shm) precede the timestamp. The codec is then COUNTED, and the
 * sums hold the value's own codec. A deleted key is a tombstone with the codec ABSENT, which reads
 * as absent and stops a late, older record from restoring the key. Similarly, a value whose payload
 * was lost has the codec LOST and the timestamp of its record.
 *
 *   sequential       each record is evaluated as it is applied, in the same order at every replica
 *   last write wins  the greatest timestamp wins. Additions are counted per replica, and a put or
 *                    delete replaces only the additions that it has seen
 *   siblings         every write that is not superseded is kept, and the reader chooses (conflict=)
 *
 *   I  a record whose effect the object already has changes nothing, so any record may be reapplied
 *   I  the functions are pure: they map a key's current state to its new state, without shared
 *      memory or locks. The same records produce the same object in every order that the
 *      consistency level allows
 */
#ifndef DSM_REPLICA_MERGE_H
#define DSM_REPLICA_MERGE_H

#include "../object/decide.h"
#include "../object/write.h"
#include "oplog.h"

#define DSM_CODEC_COUNTED 252u
#define DSM_CODEC_SIBLINGS 251u
#define DSM_SIBLING_CLOCKED 256u /* in a sibling's codec: its vector clock precedes its value */
#define DSM_MERGE_PARTS 2u /* spare parts after a record's value, for the sums and the timestamp */

typedef enum dsm_conflict {
  DSM_CONFLICT_LAST = 0, /* the last write wins */
  DSM_CONFLICT_SIBLINGS = 1,
} dsm_conflict;

/* Counter state, stored after the value. The value is the base plus the additions that the base has
 * not seen. */
typedef struct dsm_sums_shm {
  int64_t base;
  uint64_t base_stamp;              /* timestamp of the put or delete that set the base; 0: none */
  uint32_t base_codec, codec;       /* codecs of the base and of the resulting value */
  int64_t seen[DSM_GROUP_SIZE_MAX]; /* the sums at the time that the base was written */
  int64_t sums[DSM_GROUP_SIZE_MAX]; /* total of each replica's additions */
  uint64_t as_of[DSM_GROUP_SIZE_MAX]; /* timestamps up to which the sums are known */
} dsm_sums_shm;
_Static_assert(sizeof(dsm_sums_shm) == 144, "eighteen words");

typedef struct dsm_merged {
  dsm_value value;    /* the value to put, if the object changes */
  uint64_t stamp;     /* the value's last part */
  dsm_sums_shm sums;  /* the part before the timestamp, if `counted` */
  bool counted;       /* the value has sums */
  int64_t total;      /* the payload, if it results from additions */
  uint8_t *siblings;  /* the payload, if allocated; the caller frees it */
  dsm_status outcome; /* ordered log: the record's outcome */
  uint64_t result;    /* ordered log: the new sum, or the key's version */
  dsm_part parts[3];  /* storage for the parts of a computed value */
} dsm_merged;

/* True if the object must be replaced by out->value. `old` is NULL if the key is absent. */
bool dsm_merge_record(const dsm_group *group, dsm_op *record, const dsm_present *old,
                      dsm_merged *out);
/* Like dsm_merge_record, but merges another replica's object. */
bool dsm_merge_object(const dsm_group *group, const dsm_present *theirs, const dsm_present *old,
                      dsm_merged *out);

/* The timestamp of a replica's object, or 0 if there is no object. */
static inline uint64_t dsm_present_stamp(const dsm_present *object) {
  uint64_t stamp = 0;
  if (object && object->length >= sizeof stamp)
    memcpy(&stamp, object->bytes + object->length - sizeof stamp, sizeof stamp);
  return stamp;
}

/* The error for adding to a non-counter value with this codec. */
static inline dsm_status dsm_no_counter(uint8_t codec) {
  return codec == DSM_CODEC_LOST ? DSM_NO_REPLICAS : DSM_WRONG_TYPE;
}

/* The vector clock of all writes that an object with siblings reflects; zeros if there is none. */
void dsm_present_context(const dsm_present *object, uint64_t *out);

/* The sums of an object, if it has any. */
bool dsm_present_sums(const dsm_present *object, dsm_sums_shm *out);

#endif
