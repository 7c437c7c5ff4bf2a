/* The simulated kernel has no memory files, so its clusters keep all their data in segments. */
#include "../../csrc/os/os_held_file.h"

dsm_status dsm_os_held_file_create(const char *label, uint64_t file_bytes, uint64_t bytes,
                                   dsm_os_segment *out) {
  (void)label, (void)file_bytes, (void)bytes, (void)out;
  return DSM_OS;
}

dsm_status dsm_os_held_file_open(const char *label, uint32_t pid, uint64_t bytes,
                                 dsm_os_segment *out) {
  (void)label, (void)pid, (void)bytes, (void)out;
  return DSM_NOT_FOUND;
}

dsm_status dsm_os_held_file_request(const dsm_os_segment *segment, uint64_t bytes,
                                    dsm_os_segment *out) {
  (void)segment, (void)bytes, (void)out;
  return DSM_NOT_FOUND;
}

dsm_status dsm_os_held_file_overlay(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                    uint8_t *start) {
  (void)file, (void)offset, (void)bytes, (void)start;
  return DSM_OS;
}

dsm_status dsm_os_held_file_fail_hidden(void) {
  return DSM_OS;
}

uint64_t dsm_os_held_file_available_bytes(void) {
  return dsm_os_available_bytes();
}

uint64_t dsm_os_held_file_capacity_bytes(void) {
  return dsm_os_capacity_bytes();
}
