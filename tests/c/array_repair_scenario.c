/* The operations of the array repair scenario. */
#include "array_repair_scenario.h"

#include <stdio.h>

#include "../../csrc/array/array_check.h"
#include "../../csrc/array/array_directory.h"
#include "../../csrc/array/array_repair.h"
#include "../../csrc/array/array_read.h"
#include "../../csrc/array/array_session.h"
#include "../../csrc/base/crash.h"

#define TILE_PAGES 2u

dsm_status array_repair_scenario_make(fixture *by, uint32_t replicas, bool undo) {
  uint32_t entry;
  uint64_t segment_number;
  dsm_array array;
  dsm_call *call = &by->call;
  DSM_TRY(dsm_array_reserve_new(call, "grid", 4, &entry, &segment_number));
  dsm_array_geometry_shm geometry = {.segment_number = segment_number,
                                     .data_bytes = SCENARIO_WORDS * 8,
                                     .item_bytes = 8,
                                     .tile_bytes = TILE_PAGES * DSM_PAGE_BYTES,
                                     .replicas = replicas,
                                     .undo = undo,
                                     .dimensions = 1,
                                     .description_bytes = 5,
                                     .shape = {SCENARIO_WORDS}};
  DSM_TRY(dsm_array_create(call, &geometry, "'<u8'", &array));
  uint64_t *words = (uint64_t *)(void *)dsm_array_data(&array, 0);
  for (unsigned i = 0; i < SCENARIO_WORDS; i++) words[i] = SCENARIO_BEFORE;
  dsm_array_replicate(&array);
  dsm_array_close(&array);
  DSM_TRY(dsm_array_publish(call, entry, segment_number));
  return dsm_array_complete(call, entry);
}

dsm_status array_repair_scenario_find(fixture *by, uint32_t *entry, uint64_t *number) {
  dsm_status status = dsm_array_find(&by->call, "grid", 4, entry, number);
  fixture_require(status == DSM_OK, "the array has its name");
  return status;
}

dsm_status array_repair_scenario_open(fixture *by, dsm_array *array) {
  uint32_t entry;
  uint64_t number;
  dsm_array_repaired done;
  for (unsigned tries = 0; tries < 3; tries++) {
    array_repair_scenario_find(by, &entry, &number);
    dsm_status status = dsm_array_open(&by->call, entry, number, array);
    if (status == DSM_OK && array->unnamed == 0) return DSM_OK;
    if (status == DSM_OK) dsm_array_close(array);
    status = dsm_array_repair(&by->call, entry, number, &done);
    if (status != DSM_OK && status != DSM_RETRY) return status;
  }
  return DSM_RETRY;
}

void array_repair_scenario_write(fixture *by, uint64_t value) {
  dsm_array array;
  uint64_t pages;
  dsm_status status = array_repair_scenario_open(by, &array);
  fixture_require(status == DSM_OK, "the array can be opened");
  dsm_array_block block = dsm_array_block_make(&array, 0, SCENARIO_WORDS * 8);
  status = dsm_array_write_begin(&by->call, &array, &block);
  fixture_require(status == DSM_OK, "the tiles are taken");
  uint64_t *words = (uint64_t *)(void *)dsm_array_data(&array, 0);
  for (unsigned i = 0; i < SCENARIO_WORDS; i++) {
    words[i] = value;
    if (i % (SCENARIO_WORDS / 2) == 5) DSM_CRASH_POINT("user.store");
  }
  status = dsm_array_write_publish(&by->call, &array, &block, &pages);
  fixture_require(status == DSM_OK, "the block is published");
  dsm_array_close(&array);
}

uint64_t array_repair_scenario_shown(fixture *by) {
  static uint64_t words[SCENARIO_WORDS];
  dsm_array array;
  dsm_status status = array_repair_scenario_open(by, &array);
  fixture_require(status == DSM_OK, "the array can be opened to be read");
  status = dsm_array_snapshot_try(&by->call, &array, 0, SCENARIO_WORDS * 8,
                                  (dsm_array_target){.start = words});
  dsm_array_close(&array);
  if (status == DSM_TORN) return 0;
  fixture_require(status == DSM_OK, "a snapshot waits for nobody");
  for (unsigned i = 0; i < SCENARIO_WORDS; i++)
    fixture_require(words[i] == words[0], "the block is whole");
  return words[0];
}

static void on_fault(void *context, const dsm_fault *problem) {
  (void)context;
  fprintf(stderr, "%s: %s\n", fixture_scenario, problem->what);
}

void array_repair_scenario_require_sound(fixture *by) {
  dsm_array array;
  dsm_check_report report = {0};
  fixture_require(array_repair_scenario_open(by, &array) == DSM_OK, "it is open");
  dsm_array_check(&by->call, &array, false, on_fault, NULL, &report);
  fixture_require(report.problems == 0, "check finds nothing");
  dsm_array_close(&array);
}
