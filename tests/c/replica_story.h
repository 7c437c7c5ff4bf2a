/* A replicated region's life, for who is killed in it: he adds, puts small and large values,
 * deletes, follows, loses a seat's place or an object and makes the copy up, collects deletions.
 *
 * At the end all copies are equal. What was acknowledged is there, an addition once; what was begun
 * is there or not; and once all keys are deleted and the deletions collected, no page is lost.
 */
#ifndef DSM_TESTS_REPLICA_STORY_H
#define DSM_TESTS_REPLICA_STORY_H

#include "replica_fixture.h"

typedef struct replica_kind {
  const char *name;
  dsm_level level;
  uint8_t conflict;
  bool uses_consensus;
} replica_kind;

#define REPLICA_KINDS 5u
extern const replica_kind replica_kinds[REPLICA_KINDS];

/* What all of them together have begun, and what was acknowledged. */
typedef struct replica_tally {
  uint64_t started, added;
  uint64_t large;   /* seed of the latest acknowledged large value */
  uint64_t pending; /* … and of one that may have come after it */
} replica_tally;

replica_fixture replica_story_open(fixture *by, const replica_kind *kind);
/* Works at every seat, beginning with `from`. */
void replica_story_work(const replica_kind *kind, replica_tally *self, fixture *by, unsigned from);
/* Ends the test unless all is as it must be. */
void replica_story_verify(const replica_kind *kind, const replica_tally *self, fixture *by);

#endif
