/* Updates one copy of a byte range from another, at memory bandwidth.
 *
 * Most pages of a copy are already equal. Each page is therefore compared first, which dirties
 * nothing, and stored only if it differs. The vector unit is chosen at run time. If no supported
 * unit is present, the C library does the comparison.
 *
 *   I  afterwards the target equals the source, provided that neither changed concurrently
 *   I  only pages that differ are written. A page has DSM_PAGE_BYTES and follows the target's own
 *      page boundaries. Repeating the call, also after a kill, is harmless
 *
 * Never blocks. May be killed anywhere.
 */
#ifndef DSM_ARRAY_PAGE_DIFF_H
#define DSM_ARRAY_PAGE_DIFF_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Returns the number of pages that differed and were copied. */
uint64_t dsm_page_diff_copy(void *target, const void *source, uint64_t bytes);
/* Number of pages that differ; stores nothing. */
uint64_t dsm_page_diff_count(const void *left, const void *right, uint64_t bytes);

#endif
