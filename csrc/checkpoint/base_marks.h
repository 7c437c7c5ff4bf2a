/* Reads which objects of a stripe a chain of files holds, so that any process can write a small
 * incremental file, also one that has no history (history.h).
 *
 * Each file has an index with one extent per stripe that it changes. The extent's frames name the
 * objects that the file adds, and end with its LIVE or GONE frames. Small objects are named by
 * their own records. Larger ones are listed in SUMMARY frames, so that no value has to be read.
 *
 * Every frame is verified. The functions change no file and take no lock.
 */
#ifndef DSM_CHECKPOINT_BASE_MARKS_H
#define DSM_CHECKPOINT_BASE_MARKS_H

#include "../mem/space.h"
#include "frame.h"

#define DSM_SUMMARY_ADDED 7u /* the subject of the SUMMARY frames that list added objects */

/* The bytes of a file from `start` to `end`. An index is sorted by stripe. */
typedef struct dsm_file_extent {
  uint64_t stripe, start, end;
} dsm_file_extent;

typedef struct dsm_base_file {
  const dsm_file_extent *index;
  uint64_t index_count;
  uint64_t file; /* the file's random number */
  int descriptor;
} dsm_base_file;

typedef struct dsm_base {
  const dsm_base_file *files; /* newest first */
  uint32_t count;
  /* Returns false unless it has read all bytes. */
  bool (*read)(int descriptor, void *bytes, uint64_t size, uint64_t offset);
} dsm_base;

/* A growing list. All zeros is an empty one. Its owner frees `marks`. */
typedef struct dsm_mark_list {
  dsm_mark *marks;
  uint64_t count, capacity;
} dsm_mark_list;

/* Appends the objects that the files add to the stripe, and those that they remove. Both may
 * repeat. Returns false if a file is unreadable or corrupt, or if there is no memory. */
bool dsm_base_read_marks(const dsm_space *space, const dsm_base *base, uint32_t stripe,
                         dsm_mark_list *added, dsm_mark_list *gone);

#endif
