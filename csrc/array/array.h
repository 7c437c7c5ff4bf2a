/* The layout of an array's segments, and their mapping in this process.
 *
 * Each copy of an array is a separate segment (csrc/segment-format.md gives the names), so that the
 * elements are contiguous and can be used in place. Copy 0 is the primary, which all processes read
 * and write. It also holds the tile words and the sessions (array/array_session.h). The other
 * copies are backups. An array with one replica and undo still has a copy 1, the undo image, which
 * is backed by memory only where the array was written.
 *
 *   I  the header is written before the number is published and never changes. Its checksum covers
 *      the geometry and the description of the element type (I-10)
 *   I  all memory except the undo image is backed before the number is published (I-9)
 *   I  a number is never reused. Segment names contain the number and the cluster's identity. A
 *      repaired array has a new number but the same geometry, including its first number
 *      (`segment_number`). Its intact files are linked under the new names too
 *      (array/array_repair.h)
 *   I  a primary with untrusted elements has a different magic. No session starts in it, and
 *      nothing is published or copied from it
 *
 * A dsm_array is private memory. Any number of processes may open and close an array concurrently.
 */
#ifndef DSM_ARRAY_ARRAY_H
#define DSM_ARRAY_ARRAY_H

#include "../mem/space.h"

#define DSM_ARRAY_MAGIC 0x59415252414D5344ull   /* "DSMARRAY" */
#define DSM_ARRAY_DOUBTED 0x54425544414D5344ull /* "DSMADUBT": the elements are not trusted */
#define DSM_ARRAY_SESSIONS 512u                 /* blocks open at once on one array */
#define DSM_ARRAY_COPIES_MAX DSM_REPLICAS_MAX
#define DSM_ARRAY_DIMENSIONS_MAX 64u
#define DSM_ARRAY_DESCRIPTION_MAX 65535u
#define DSM_ARRAY_BYTES_MAX (1ull << 46)
#define DSM_ARRAY_SEGMENT_NAME_BYTES 128
#define DSM_ARRAY_AWAITED 0x80000000u /* flag in a tile's lock: a thread sleeps on it */

/* The properties of an array, fixed at creation. */
typedef struct dsm_array_geometry_shm {
  uint64_t cluster_id, segment_number;
  uint64_t data_bytes, item_bytes, tile_bytes, tile_count;
  uint32_t copies, replicas;
  uint32_t undo, fortran;
  uint32_t dimensions, description_bytes;
  uint64_t shape[DSM_ARRAY_DIMENSIONS_MAX];
} dsm_array_geometry_shm;
_Static_assert(sizeof(dsm_array_geometry_shm) == 584, "no padding enters the checksum");

typedef struct dsm_array_header_shm {
  uint64_t magic;
  uint32_t layout_version;
  uint32_t copy;
  uint64_t check;               /* checksum of the geometry and description, salted with `copy` */
  dsm_atomic_u32 raw;           /* 1: the array may be written outside sessions (np.asarray) */
  dsm_atomic_u32 sessions_high; /* sessions above this index were never used */
  dsm_array_geometry_shm geometry;
} dsm_array_header_shm;
_Static_assert(sizeof(dsm_array_header_shm) == 616, "the description follows at once");

/* A tile is a range of rows with one lock and one version. */
typedef struct dsm_array_tile_shm {
  dsm_atomic_u32 lock;     /* the holder's session + 1, and DSM_ARRAY_AWAITED; 0: free */
  dsm_atomic_u32 torn;     /* pid of a writer killed here without an undo image; 0: intact */
  dsm_atomic_u64 sequence; /* sealed; odd while held for writing; grows with every change */
  dsm_atomic_u32 imaged;   /* 1: the undo image of this tile is backed */
  uint32_t reserved;
  uint64_t reserved_words[5];
} dsm_array_tile_shm;
_Static_assert(sizeof(dsm_array_tile_shm) == 64, "tiles do not share lines");

/* One open block: its owner, its byte range and its phase. */
typedef struct dsm_array_session_shm {
  dsm_atomic_u64 owner;       /* participant + 1 | incarnation << 32; 0: free */
  dsm_atomic_u64 state;       /* sealed: serial << 4 | dsm_array_phase */
  dsm_atomic_u64 first, last; /* tile range, inclusive */
  dsm_atomic_u64 low, high;   /* byte range of the elements; `high` is exclusive */
  dsm_atomic_u32 pid;
  dsm_atomic_u32 awaited; /* 1: a thread may sleep on `state` */
  uint32_t reserved[2];
} dsm_array_session_shm;
_Static_assert(sizeof(dsm_array_session_shm) == 64, "sessions do not share lines");

typedef struct dsm_array {
  dsm_os_segment segments[DSM_ARRAY_COPIES_MAX];
  dsm_array_geometry_shm geometry; /* private copy, verified when it was opened */
  uint64_t number;                 /* the array's number in the directory and in its file names */
  uint32_t entry;                  /* index in the directory (array/array_directory.h) */
  uint32_t lost;                   /* bit per unusable copy; always 0 after dsm_array_open */
  uint32_t unnamed; /* bit per unlinked copy that was opened through another process */
  uint32_t reserved;
  uint64_t sessions, tiles, data; /* offsets in the segments */
} dsm_array;

void dsm_array_segment_name(char *out, const dsm_space *space, uint64_t number, uint32_t copy);

/* Creates all segments of an array, zero-filled. The caller sets every field of `geometry` except
 * cluster_id, tile_count and copies. Can fail with DSM_STORE_FULL or DSM_USAGE. Partial files are
 * then removed with the directory entry. */
dsm_status dsm_array_create(dsm_call *call, const dsm_array_geometry_shm *geometry,
                            const char *description, dsm_array *out);
/* Creates one backed copy with its name and header. The geometry and number must be set. */
dsm_status dsm_array_create_copy(dsm_call *call, dsm_array *array, uint32_t copy,
                                 const char *description);
/* Initializes the words of a new primary. */
void dsm_array_fill_words(const dsm_array *array);
void dsm_array_close(dsm_array *array);
/* Unlinks all segments of an array number, if there are any. */
void dsm_array_unlink(const dsm_space *space, uint64_t number);
/* Computes the offsets and the segment size from the geometry. False if it exceeds the limits. */
bool dsm_array_lay_out(dsm_array *array, uint64_t *bytes);
uint64_t dsm_array_header_check(const dsm_array_header_shm *header, uint32_t copy);
/* Returns DSM_CORRUPT if the copy's segment is truncated or its header is invalid. */
dsm_status dsm_array_valid(dsm_call *call, const dsm_array *array, uint32_t copy);

/* Maps an array (array/array_open.c). Returns DSM_RETRY if the entry now has another number, or
 * DSM_CORRUPT if a copy is lost, which dsm_array_repair fixes. An unlinked copy is opened through a
 * process that still has it open. */
dsm_status dsm_array_open(dsm_call *call, uint32_t entry, uint64_t number, dsm_array *out);
/* Like dsm_array_open, but tolerates lost copies as long as one header is valid. out->lost lists
 * them, and a lost copy may still be mapped. Errors:
 *   DSM_NO_REPLICAS   no header is valid
 *   DSM_OS            a local failure prevented opening a copy, which says nothing about it
 *   DSM_LOCK_TIMEOUT  a copy is unlinked, and a process that may have it open denies access
 */
dsm_status dsm_array_inspect(dsm_call *call, uint32_t entry, uint64_t number, dsm_array *out);

static inline dsm_array_header_shm *dsm_array_header(const dsm_array *array, uint32_t copy) {
  return (dsm_array_header_shm *)(void *)array->segments[copy].base;
}

/* True if the copy exists and its header was verified. */
static inline bool dsm_array_usable(const dsm_array *array, uint32_t copy) {
  return copy < array->geometry.copies && !(array->lost >> copy & 1);
}

static inline const char *dsm_array_description(const dsm_array *array) {
  uint32_t copy = 0;
  while (!dsm_array_usable(array, copy)) copy++;
  return (const char *)array->segments[copy].base + sizeof(dsm_array_header_shm);
}

static inline uint8_t *dsm_array_data(const dsm_array *array, uint32_t copy) {
  return array->segments[copy].base + array->data;
}

static inline dsm_array_tile_shm *dsm_array_tile(const dsm_array *array, uint64_t tile) {
  return (dsm_array_tile_shm *)(void *)(array->segments[0].base + array->tiles) + tile;
}

static inline dsm_array_session_shm *dsm_array_session(const dsm_array *array, uint32_t session) {
  return (dsm_array_session_shm *)(void *)(array->segments[0].base + array->sessions) + session;
}

/* In a backup, a session only marks a block that is currently being copied there. If the primary is
 * lost, these marks show which blocks of the backup are partial. */
static inline dsm_array_session_shm *dsm_array_mark(const dsm_array *array, uint32_t copy,
                                                    uint32_t session) {
  return (dsm_array_session_shm *)(void *)(array->segments[copy].base + array->sessions) + session;
}

/* Salts of the sealed words, derived from the segment number, the word's kind and its index. */
static inline uint64_t dsm_array_tile_salt(const dsm_array *array, uint64_t tile) {
  return (array->geometry.segment_number << 32 ^ 0x54494C45ull) + tile;
}

static inline uint64_t dsm_array_session_salt(const dsm_array *array, uint32_t session) {
  return (array->geometry.segment_number << 32 ^ 0x53455353494F4Eull) + session;
}

/* The session + 1 of the tile's holder, or 0. A value above DSM_ARRAY_SESSIONS is corruption. */
static inline uint32_t dsm_array_holder(const dsm_array *array, uint64_t tile) {
  return dsm_load_acquire_u32(&dsm_array_tile(array, tile)->lock) & ~DSM_ARRAY_AWAITED;
}

/* Returns a tile's sequence number. If it is corrupt, returns 0 and sets *ok to false. */
static inline uint64_t dsm_array_sequence(const dsm_array *array, uint64_t tile, bool *ok) {
  return dsm_unseal(dsm_load_acquire_u64(&dsm_array_tile(array, tile)->sequence),
                    dsm_array_tile_salt(array, tile), ok);
}

/* Marks the array as writable in place. From now on, backups may lag behind the primary. */
static inline void dsm_array_raw(const dsm_array *array) {
  dsm_store_seq_cst_u32(&dsm_array_header(array, 0)->raw, 1);
}

static inline bool dsm_array_is_raw(const dsm_array *array) {
  return dsm_load_acquire_u32(&dsm_array_header(array, 0)->raw) != 0;
}

/* False once the primary's elements are not trusted. Costs one load of an already cached line. */
static inline bool dsm_array_trusted(const dsm_array *array) {
  return dsm_load_acquire_u64((const dsm_atomic_u64 *)(const void *)dsm_array_header(array, 0)) ==
         DSM_ARRAY_MAGIC;
}

/* The copy that serves as the undo image, or 0 if there is none. */
static inline uint32_t dsm_array_image_copy(const dsm_array *array) {
  for (uint32_t copy = 1; copy < array->geometry.copies; copy++)
    if (dsm_array_usable(array, copy) && dsm_array_header(array, copy)->magic == DSM_ARRAY_MAGIC)
      return copy;
  return 0;
}

#endif
