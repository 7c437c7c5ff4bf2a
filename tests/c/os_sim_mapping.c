/* Stubs for the simulated kernel, which reuses no address ranges and has no named waiters. */
#include "../../csrc/base/limits.h"
#include "../../csrc/os/os.h"

bool dsm_os_segment_vacate(dsm_os_segment *segment) {
  (void)segment;
  return false;
}

bool dsm_os_segment_move(dsm_os_segment *segment, const dsm_os_segment *vacant) {
  (void)segment;
  (void)vacant;
  return false;
}

dsm_status dsm_os_named_semaphore_create(const char *name, dsm_os_segment *out) {
  return dsm_os_segment_create(name, DSM_PAGE_BYTES, 1, false, out);
}

void dsm_os_named_semaphore_post(const char *name) {
  (void)name;
}
