/* One FIFO with its table of blocks, in a memory file of its own. */
#ifndef DSM_TESTS_FIFO_FIXTURE_H
#define DSM_TESTS_FIFO_FIXTURE_H

#include <sys/stat.h>
#include <unistd.h>

#include "../../csrc/mem/fifo.h"
#include "../../csrc/os/os_memory_file.h"
#include "check_main.h"

static dsm_holder holder;
static dsm_blocks table;
static dsm_fifo fifo;

static void create(uint64_t capacity) {
  CHECK(dsm_fifo_open(&fifo, dsm_os_memory_file_open(), -1, capacity));
  void *shared = (uint8_t *)fifo.shared + DSM_FIFO_BLOCKS_TABLE;
  table = (dsm_blocks){shared, &holder, fifo.file};
  fifo.blocks = &table;
}

static void destroy(void) {
  dsm_fifo_close(&fifo);
  close(fifo.file);
}

static uint64_t allocated_bytes(void) {
  struct stat status;
  CHECK(fstat(fifo.file, &status) == 0);
  return (uint64_t)status.st_blocks * 512;
}

#endif
