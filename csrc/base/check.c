/* Handles a failed assertion: prints one line to standard error and aborts, leaving a core dump. */
#include "check.h"

#include <stdio.h>
#include <stdlib.h>

void dsm__assert_failed(const char *file, int line, const char *expression) {
  fprintf(stderr, "dsm_native: %s:%d: assertion failed: %s\n", file, line, expression);
  abort();
}
