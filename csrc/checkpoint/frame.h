/* Frames: the independently verifiable units of a checkpoint file (docs/formats.md).
 *
 * A file is a sequence of frames. Each has a 64-byte header and a payload padded to a multiple
 * of 64. The header repeats the file's random number and the frame's position, and its checksum
 * covers all other bytes of the frame. This detects a flipped bit, a misplaced frame, a frame from
 * another file and a truncated file.
 *
 * Frames are built in a private buffer, which the caller writes out without seeking. The functions
 * are pure.
 */
#ifndef DSM_CHECKPOINT_FRAME_H
#define DSM_CHECKPOINT_FRAME_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

#define DSM_FRAME_MAGIC 0x454D415246004D53ull /* "SM\0FRAME" */
#define DSM_FRAME_BYTES_MAX (256u << 10)      /* maximum payload size */
#define DSM_FRAME_ALIGN 64u

typedef enum dsm_frame_kind {
  DSM_FRAME_BEGIN = 1,   /* text: the contents and the cluster's settings */
  DSM_FRAME_REGIONS = 2, /* text: the regions in order */
  DSM_FRAME_OBJECTS = 3, /* records of one stripe */
  DSM_FRAME_VALUE = 4,   /* part of a large value: its record, then bytes from offset `detail[0]` */
  DSM_FRAME_LIVE = 5,    /* version and key hash of each object of one stripe */
  DSM_FRAME_ARRAY = 6,   /* text: an array's geometry */
  DSM_FRAME_TILE = 7,    /* bytes of an array's elements */
  DSM_FRAME_GENS = 8,    /* generations of stripes, from `subject` on */
  DSM_FRAME_TILES = 9,   /* versions of an array's tiles, from `detail[0]` on */
  DSM_FRAME_END = 10,    /* text: the totals; the last frame */
  DSM_FRAME_GONE = 11,   /* like LIVE, for the objects of older files that no longer exist */
  DSM_FRAME_IMAGE = 12,  /* bytes of part `subject` of an image (sync/sync_image.h) */
  DSM_FRAME_SUMMARY = 13, /* words that the next incremental file needs, from `detail[0]` on */
} dsm_frame_kind;

typedef struct dsm_frame {
  uint64_t check; /* checksum of the following fields and the padded payload */
  uint64_t magic;
  uint64_t file;    /* the file's random number */
  uint64_t offset;  /* this frame's offset in the file */
  uint32_t kind;    /* dsm_frame_kind */
  uint32_t bytes;   /* payload length, without padding */
  uint64_t subject; /* stripe or array */
  uint64_t detail[2];
} dsm_frame;
_Static_assert(sizeof(dsm_frame) == DSM_FRAME_ALIGN, "the payload begins a line");

/* An object's header in a payload. The key and the value follow, each padded to 8 bytes. */
typedef struct dsm_record {
  uint64_t version, value_bytes;
  uint32_t key_bytes;
  uint16_t region;
  uint8_t key_kind, codec;
} dsm_record;
_Static_assert(sizeof(dsm_record) == 24, "no padding enters a file");

/* One object of a stripe in a LIVE frame. The objects of one commit may share their version. */
typedef struct dsm_mark {
  uint64_t version, key_hash;
} dsm_mark;

static inline uint64_t dsm_padded(uint64_t bytes) {
  return (bytes + 7) & ~7ull;
}

static inline uint64_t dsm_frame_bytes_padded(uint64_t payload_bytes) {
  return sizeof(dsm_frame) + ((payload_bytes + DSM_FRAME_ALIGN - 1) & ~(DSM_FRAME_ALIGN - 1ull));
}

/* A buffer of complete frames. `written` is the file offset of the buffer's first byte. */
typedef struct dsm_frames {
  uint8_t *bytes;
  uint64_t capacity, used, written, file;
} dsm_frames;

/* Returns the address for the next frame's payload, or NULL if `payload_bytes` do not fit. */
uint8_t *dsm_frame_payload(const dsm_frames *frames, uint64_t payload_bytes);
/* Seals the frame whose payload was just written. `head` gives kind, bytes, subject and detail. */
void dsm_frame_seal(dsm_frames *frames, const dsm_frame *head);

/* Reads the header of the frame at a file offset. Returns DSM_CORRUPT if it is invalid. `file` is
 * the file's number, or 0 for the first frame. */
dsm_status dsm_frame_head(const void *bytes, uint64_t offset, uint64_t file, dsm_frame *out);
/* True if the contiguous header and padded payload match their checksum. */
bool dsm_frame_valid(const void *bytes, const dsm_frame *head);

/* Parses the record at offset *at of a payload. Returns false at the end. Also returns false, with
 * *at beyond the end, if the record is incomplete. In a VALUE frame, `value` may be partial. */
bool dsm_record_next(const uint8_t *payload, uint64_t bytes, bool complete, uint64_t *at,
                     dsm_record *record, const uint8_t **key, const uint8_t **value);

#endif
