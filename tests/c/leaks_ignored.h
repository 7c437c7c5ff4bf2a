/* Disables the address sanitizer's leak check. Tests that kill processes include this file, because
 * the private memory of a killed process is never freed. */
#ifndef DSM_TESTS_LEAKS_IGNORED_H
#define DSM_TESTS_LEAKS_IGNORED_H

const char *__asan_default_options(void);
const char *__asan_default_options(void) {
  return "detect_leaks=0";
}

#endif
