/* Computes the minimal set of transfers that makes replicas agree. For each key that differs, one
 * replica with the winning version sends it to exactly the replicas that lack it.
 *
 * Each replica's items are a list sorted by (key_hash, key_check), with each key once. The second
 * hash distinguishes keys whose first hashes collide. A deletion is an ordinary version (the
 * caller's tombstone), because a missing item means "never seen". The winner follows the total
 * order of conflict.h, so every replica computes the same set.
 *
 * The interface is a pure iterator over at most DSM_DIFF_REPLICAS_MAX lists.
 */
#ifndef DSM_TESTING_DIFF_SET_H
#define DSM_TESTING_DIFF_SET_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "conflict.h"

enum { DSM_DIFF_REPLICAS_MAX = 8 };

typedef struct dsm_diff_item {
  uint64_t key_hash, key_check;
  dsm_conflict_version version;
} dsm_diff_item;

typedef struct dsm_diff_list {
  const dsm_diff_item *items;
  size_t count;
} dsm_diff_list;

typedef struct dsm_diff_move {
  const dsm_diff_item *item;
  uint32_t source;  /* the first replica that holds the winner */
  uint32_t targets; /* a bit per replica that needs it */
} dsm_diff_move;

typedef struct dsm_diff_set {
  const dsm_diff_list *lists;
  uint32_t list_count;
  bool first_wins;
  size_t next[DSM_DIFF_REPLICAS_MAX];
} dsm_diff_set;

/* Returns DSM_USAGE for more than DSM_DIFF_REPLICAS_MAX lists or an unsorted list. A custom
 * policy is also rejected, because it may return a version that no replica holds. */
dsm_status dsm_diff_set_start(dsm_diff_set *set, const dsm_diff_list *lists, uint32_t list_count,
                              dsm_conflict_policy policy);

/* Returns the next key to transfer. False if there is none left. */
bool dsm_diff_set_next(dsm_diff_set *set, dsm_diff_move *move);

#endif
