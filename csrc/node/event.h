/* Membership events of the cluster, each recorded once and in one total order.
 *
 * Events are stored in a ring in the control segment. Posting holds the ring's lock for a few
 * hundred nanoseconds. Reading takes no lock. A fact (kind, subject, value) deduplicates an event
 * that several threads observe: a value that does not exceed the recorded one is already known.
 *
 *   I  a post stores the record, then the head, then the fact. The next poster completes an
 *      interrupted post by storing the latest record's fact again before it checks its own
 *   I  a record's checksum covers its sequence number, so a record that is being overwritten, torn
 *      or corrupt is never mistaken for another
 *   I  readers can access the latest DSM_EVENTS_MAX - 1 records. A slower reader is notified that
 *      it missed events, and the sequence numbers show how many
 *
 *   operation       caller       blocks           if killed
 *   dsm_event_publish  any process  ≤ call->wait_ms  record and fact are both posted, or neither
 *   dsm_event_read  any process  no               –
 *   dsm_event_wait  any process  ≤ wait_us        –
 */
#ifndef DSM_NODE_EVENT_H
#define DSM_NODE_EVENT_H

#include "../mem/space.h"

typedef enum dsm_event_kind {
  DSM_EVENT_JOINED = 1,    /* a node serves for the first time */
  DSM_EVENT_SUSPECTED = 2, /* no heartbeat arrived for too long */
  DSM_EVENT_CLEARED = 3,   /* a suspected node sent a heartbeat */
  DSM_EVENT_FENCED = 4,    /* a hung node was sent SIGKILL and will exit */
  DSM_EVENT_DEAD = 5,      /* a node's process has ended */
  DSM_EVENT_REPAIRED = 6,  /* a dead process's `amount` locks were repaired */
  DSM_EVENT_EXITED = 7,    /* the parent collected the exit `status` */
  DSM_EVENT_REPLACED =
      8, /* a new process serves: `incarnation`, `pid`, `recovery_ns`, parts repaired */
  DSM_EVENT_CLIENT_DEAD = 9,
  DSM_EVENT_OWNER_DEAD = 10,
  DSM_EVENT_DRAINING = 11,     /* a node is being removed */
  DSM_EVENT_LEFT = 12,         /* a node was removed */
  DSM_EVENT_SEGMENT_LOST = 13, /* a node's segment is missing or corrupt */
  DSM_EVENT_REBUILD_STARTED = 14,
  DSM_EVENT_REBUILD_DONE = 15, /* `amount` objects, `bytes` */
  DSM_EVENT_REBALANCE_STARTED = 16,
  DSM_EVENT_REBALANCE_DONE = 17,  /* `amount` stripes, `bytes` */
  DSM_EVENT_CHECKPOINT_DONE = 18, /* `amount` objects, `bytes` */
  DSM_EVENT_DAMAGE_FOUND = 19,    /* `amount` corrupt objects */
  DSM_EVENT_DAMAGE_REPAIRED = 20, /* `amount` objects restored from a replica */
  DSM_EVENT_FILLED = 21,   /* `amount` lost objects of `stripes` stripes came from a checkpoint */
  DSM_EVENT_UNFILLED = 22, /* `stripes` stripes have lost objects that no checkpoint holds */
  DSM_EVENT_ARRAY_REPAIRED = 23, /* `amount` array replicas were recreated */
  DSM_EVENT_ARRAY_LOST = 24,     /* `amount` arrays lost all their replicas */
} dsm_event_kind;

/* A fact deduplicates events. It has a subject and a value that only increases, such as an
 * incarnation, a segment number or an epoch. The comments give "subject: value". */
typedef enum dsm_fact {
  DSM_FACT_NONE = 0,      /* no deduplication */
  DSM_FACT_SUSPICION = 1, /* participant: dsm_suspicion of incarnation and turn */
  DSM_FACT_FENCED = 2,    /* participant: incarnation */
  DSM_FACT_DEATH = 3,     /* participant: incarnation */
  DSM_FACT_REPAIR = 4,    /* participant: incarnation */
  DSM_FACT_EXIT = 5,      /* participant: incarnation */
  DSM_FACT_SERVING = 6,   /* participant: incarnation */
  DSM_FACT_DRAINING = 7,  /* node: epoch */
  DSM_FACT_LEFT = 8,      /* node: segment number */
  DSM_FACT_LOST = 9,      /* node: the lost segment number */
  DSM_FACT_REBUILD = 10,  /* node: segment number << 1 | done */
  DSM_FACT_REBALANCE = 11 /* 0: epoch << 1 | done */
} dsm_fact;
_Static_assert(DSM_FACT_REBALANCE < DSM_FACTS_MAX, "facts fit their table");

typedef enum dsm_finding {
  DSM_FINDING_UNSPECIFIED = 0,
  DSM_FINDING_KERNEL = 1,    /* the kernel reported the exit (pidfd) */
  DSM_FINDING_HEARTBEAT = 2, /* heartbeats stopped */
  DSM_FINDING_PARENT = 3,    /* its parent killed it after a task timeout or a failed start */
  DSM_FINDING_CHECKSUM = 4,  /* a checksum did not match */
  DSM_FINDING_INJECTED = 5,  /* injected through cluster.faults */
  DSM_FINDING_RESTART = 6,   /* it was asked to exit for a restart */
} dsm_finding;

/* An event as it is posted and read. Unused fields are 0, and `node` is -1 if there is no node. */
typedef struct dsm_event {
  uint64_t sequence;     /* set by the post; 0: a duplicate, which was not recorded */
  uint64_t realtime_ns;  /* CLOCK_REALTIME, set by the post */
  uint64_t monotonic_ns; /* CLOCK_MONOTONIC, set by the post */
  uint64_t value;        /* the fact's value */
  uint32_t fact;         /* dsm_fact */
  uint32_t subject;      /* the fact's subject: a participant or node */
  uint32_t kind;         /* dsm_event_kind */
  int32_t node;
  uint32_t incarnation;
  uint32_t pid;
  uint32_t found; /* dsm_finding */
  int32_t status; /* exit status, or minus the signal; DSM_STATUS_UNKNOWN */
  uint32_t by;    /* participant that posted it, set by the post */
  uint32_t stripes;
  uint64_t amount, bytes;
  uint64_t detection_ns;  /* estimated time from the failure to this event */
  uint64_t recovery_ns;   /* time from the failure's event to the repair's event */
  uint64_t checkpoint;    /* the checkpoint's number in its directory; 0 for a stream */
  uint64_t checkpoint_ns; /* CLOCK_REALTIME when the checkpoint was taken */
} dsm_event;
_Static_assert(sizeof(dsm_event) == (DSM_EVENT_WORDS - 1) * 8, "an event fills its record");

#define DSM_STATUS_UNKNOWN INT32_MIN

/* An odd turn starts a suspicion, and an even turn ends it. */
static inline uint64_t dsm_suspicion(uint32_t incarnation, uint32_t turn) {
  return (uint64_t)(incarnation & 0xFFFFFF) << 20 | (turn & 0xFFFFF);
}

dsm_status dsm_event_init(const dsm_space *space);

/* Records the event if its fact is new. On DSM_LOCK_TIMEOUT nothing was recorded, so retry. */
dsm_status dsm_event_publish(dsm_call *call, dsm_event *event);

/* The recorded value of a fact, or 0. It may lag behind the ring. */
uint64_t dsm_event_known(const dsm_space *space, dsm_fact fact, uint32_t subject);

typedef enum dsm_event_outcome {
  DSM_EVENT_READ,
  DSM_EVENT_NONE_YET,
  DSM_EVENT_OVERWRITTEN,
  DSM_EVENT_DAMAGED,
} dsm_event_outcome;

/* Sequence of the latest record; 0 if there is none. */
uint64_t dsm_event_latest(const dsm_space *space);
/* Sequence of the oldest record that can be read; 1 at first. */
uint64_t dsm_event_oldest(const dsm_space *space);
dsm_event_outcome dsm_event_read(const dsm_space *space, uint64_t sequence, dsm_event *out);
/* Sleeps for at most wait_us while `sequence` is the latest. It may return early. */
void dsm_event_wait(const dsm_space *space, uint64_t sequence, uint32_t wait_us);

#endif
