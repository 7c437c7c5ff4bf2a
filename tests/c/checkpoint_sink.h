/* Reads back the output of a checkpoint scan: frames, records, values and marks, by fixture key.
 *
 * Frames, their positions and their records are verified as a file reader would verify them. Any
 * violation ends the test.
 */
#ifndef DSM_TESTS_CHECKPOINT_SINK_H
#define DSM_TESTS_CHECKPOINT_SINK_H

#include "../../csrc/checkpoint/scan.h"
#include "fixture.h"

#define CUT_KEYS 24u
#define CUT_VALUE_MAX (300u << 10)

typedef struct checkpoint_sink {
  item items[CUT_KEYS];
  uint64_t versions[CUT_KEYS];
  uint64_t file, read; /* bytes so far */
  uint8_t value[CUT_VALUE_MAX];
  uint64_t value_done;
} checkpoint_sink;

void checkpoint_sink_begin(checkpoint_sink *self, uint64_t file);
/* Parses the frames in a buffer. */
void checkpoint_sink_read(checkpoint_sink *self, const dsm_frames *frames);
/* A checkpoint in progress, which is started, opened and then filled step by step. */
typedef struct cut_taker {
  uint64_t number;
  dsm_checkpoint_scan walk;
  dsm_frames frames;
  uint8_t buffer[DSM_CHECKPOINT_SCAN_BUFFER_MIN + 128];
  uint64_t gens[8];
  checkpoint_sink sink;
  bool done;
} cut_taker;

void cut_open(cut_taker *self, fixture *by);
/* One step, which ends with the first frame that it writes. */
void cut_step(cut_taker *self, fixture *by);
void cut_close(cut_taker *self, fixture *by);
/* Takes a complete checkpoint. */
void cut_take(cut_taker *self, fixture *by);

#endif
