/* Damage to one node's segment, and whoever makes it good, for the crash tests.
 *
 * Node 0 is damaged or loses its name; a process repairs it in place, verifies it as the node's
 * next process does, or replaces the segment. Wherever it dies, the next one has every value that a
 * replica has, and comes to the same end: nothing lost, nothing left, as many nodes as before.
 */
#ifndef DSM_TESTS_REPAIR_STORY_H
#define DSM_TESTS_REPAIR_STORY_H

#include "fixture.h"

#define REPAIR_STRIPES 4u /* so that each node is the primary of one */

typedef enum repair_way {
  REPAIR_IN_PLACE,
  REPAIR_TAKEOVER, /* what a node's next process verifies */
  REPAIR_REPLACE,  /* a new segment, as the coordinator makes one */
} repair_way;

typedef struct repair_story {
  const char *name;
  void (*corruption)(fixture *by);
  repair_way way;
  uint32_t nodes;
  uint32_t replicas; /* fewest with which nothing is lost */
} repair_story;

extern const repair_story repair_stories[];
extern const unsigned repair_story_count;

/* Creates the cluster, with its keys in it. */
fixture repair_story_begin(const repair_story *self, const char *cluster, uint32_t replicas);
/* One round of whoever makes it good. */
void repair_story_repair(const repair_story *self, fixture *by);
/* Ends the test unless a survivor, who knows nothing, reads everything at once, and makes
 * everything good. */
void repair_story_verify(const repair_story *self, fixture *by);

#endif
