/* Tests the deferred checksums of large values. They are computed by the node's service, by a
 * check, or never. The value is corrupted before and after that. The header and key must be covered
 * from the start. */
#include <string.h>

#include "../../csrc/mem/pin.h"
#include "../../csrc/object/check.h"
#include "os_sim.h"
#include "../../csrc/stripe/fill_checksum.h"
#include "check_main.h"
#include "fixture.h"

static const fixture_shape shape = {"ctest-checksum", 3, 2, 128, 8u << 20};

enum { BYTES = 20000 };

static fixture self;

static dsm_read read_of(uint64_t key) {
  fixture_key name;
  dsm_read read;
  fixture_key_make(&self, &name, key);
  CHECK_EQUAL(dsm_read_begin(&self.call, &name.key, &read), DSM_OK);
  return read;
}

static uint64_t checksum_word(const dsm_read *read) {
  return dsm_load_relaxed_u64(
      dsm_object_value_hash(dsm_object_at(self.call.space, read->node, read->offset)));
}

static uint8_t *value_of(const dsm_read *read) {
  return (uint8_t *)(uintptr_t)dsm_read_value(self.call.space, read);
}

static dsm_status copy(const dsm_read *read) {
  static uint8_t bytes[BYTES + 64];
  return dsm_read_copy(&self.call, read, bytes);
}

static void fill_all_checksums(void) {
  for (unsigned node = 0; node < shape.nodes; node++) dsm_fill_checksum_node(&self.call, node);
}

static void test_deferred_then_computed(void) {
  for (uint64_t key = 0; key < 40; key++) CHECK_EQUAL(fixture_put(&self, key, key, BYTES), DSM_OK);
  dsm_read read = read_of(1);
  CHECK(read.header.flags & DSM_OBJECT_LAZY);
  CHECK_EQUAL(checksum_word(&read), 0);
  fill_all_checksums();
  for (uint64_t key = 0; key < 40; key++) {
    read = read_of(key);
    CHECK_EQUAL(checksum_word(&read), dsm_value_hash(value_of(&read), BYTES));
    CHECK_EQUAL(copy(&read), DSM_OK);
    CHECK_EQUAL(dsm_read_verify(&self.call, &read), DSM_OK);
  }
  for (unsigned node = 0; node < shape.nodes; node++)
    for (uint32_t stripe = 0; stripe < shape.stripes; stripe += 64)
      CHECK_EQUAL(dsm_load_relaxed_u64(dsm_space_checksums_owed(self.call.space, node, stripe)), 0);
  /* No pin stays behind. */
  CHECK_EQUAL(dsm_pin_count(self.call.space, self.call.space->participant), 0);
  fixture_check_clean(&self);
}

static void test_corruption_is_noticed_once_filled_in(void) {
  CHECK_EQUAL(fixture_put(&self, 1, 99, BYTES), DSM_OK);
  dsm_read read = read_of(1);
  fill_all_checksums();
  value_of(&read)[BYTES - 1] ^= 16;
  CHECK_EQUAL(copy(&read), DSM_CORRUPT);
  CHECK_EQUAL(dsm_read_verify(&self.call, &read), DSM_CORRUPT);
  value_of(&read)[BYTES - 1] ^= 16;
  CHECK_EQUAL(copy(&read), DSM_OK);
}

/* Unhashed: the window that stripe/fill_checksum.h names. The header is covered even then. */
static void test_corruption_before(void) {
  CHECK_EQUAL(fixture_put(&self, 1, 98, BYTES), DSM_OK);
  dsm_read read = read_of(1);
  value_of(&read)[100] ^= 1;
  CHECK_EQUAL(copy(&read), DSM_OK);
  value_of(&read)[100] ^= 1;
  dsm_object_shm *object = dsm_object_at(self.call.space, read.node, read.offset);
  uint64_t shape_word = dsm_load_relaxed_u64(&object->shape);
  dsm_store_relaxed_u64(&object->shape, shape_word ^ 1ull << 40); /* another codec */
  fixture_key name;
  dsm_read corrupt;
  fixture_key_make(&self, &name, 1);
  CHECK_EQUAL(dsm_read_begin(&self.call, &name.key, &corrupt), DSM_OK);
  CHECK_EQUAL(copy(&corrupt), DSM_OK);
  CHECK(corrupt.header.shape == shape_word); /* the backup's, which took its place */
}

static void test_small_values_are_covered_at_once(void) {
  const uint64_t sizes[] = {1, 64, 1900, 2100, 4000, DSM_LAZY_BYTES_MIN - 1};
  for (unsigned i = 0; i < sizeof sizes / sizeof *sizes; i++) {
    CHECK_EQUAL(fixture_put(&self, 2, i, sizes[i]), DSM_OK);
    dsm_read read = read_of(2);
    CHECK(!(read.header.flags & DSM_OBJECT_LAZY));
    for (uint64_t at = 0; at < sizes[i]; at += sizes[i] / 3 + 1) {
      value_of(&read)[at] ^= 128;
      CHECK_EQUAL(copy(&read), DSM_CORRUPT);
      value_of(&read)[at] ^= 128;
    }
    CHECK_EQUAL(copy(&read), DSM_OK);
  }
  CHECK_EQUAL(fixture_put(&self, 2, 1, DSM_LAZY_BYTES_MIN), DSM_OK);
  CHECK(read_of(2).header.flags & DSM_OBJECT_LAZY);
}

/* check() computes missing checksums, which then expose differing replicas. */
static void test_check_fills_in(void) {
  CHECK_EQUAL(fixture_put(&self, 3, 5, BYTES), DSM_OK);
  dsm_read read = read_of(3);
  CHECK_EQUAL(checksum_word(&read), 0);
  dsm_check_report report;
  CHECK_EQUAL(dsm_check(&self.call, false, NULL, NULL, &report), DSM_OK);
  CHECK_EQUAL(report.problems, 0);
  CHECK_EQUAL(checksum_word(&read), dsm_value_hash(value_of(&read), BYTES));
  CHECK_EQUAL(fixture_put(&self, 3, 6, BYTES), DSM_OK);
  read = read_of(3);
  value_of(&read)[7] ^= 1;
  CHECK_EQUAL(dsm_check(&self.call, false, NULL, NULL, &report), DSM_OK);
  CHECK(report.problems > 0);
  CHECK_EQUAL(fixture_put(&self, 3, 7, BYTES), DSM_OK);
  fixture_check_clean(&self);
}

/* With no pin left the stripe stays marked. */
static void test_no_pin_to_fill_in_with(void) {
  CHECK_EQUAL(fixture_put(&self, 4, 5, BYTES), DSM_OK);
  dsm_read read = read_of(4);
  for (uint32_t i = 0; i < DSM_PINS_MAX; i++)
    CHECK(dsm_pin_claim(self.call.space, 0, self.call.space->layout.data_page) != DSM_PIN_NONE);
  fill_all_checksums();
  CHECK_EQUAL(checksum_word(&read), 0);
  dsm_pin_clear(self.call.space, self.call.space->participant);
  fill_all_checksums();
  CHECK(checksum_word(&read) != 0);
}

int main(void) {
  dsm_sim_start(51);
  self = fixture_create(&shape);
  test_deferred_then_computed();
  test_corruption_is_noticed_once_filled_in();
  test_corruption_before();
  test_small_values_are_covered_at_once();
  test_check_fills_in();
  test_no_pin_to_fill_in_with();
  fixture_close(&self, true);
  dsm_sim_stop();
  return check_result("sim_fill_checksum");
}
