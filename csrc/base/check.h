/* Two levels of assertions. assert() is not used, because Python builds with -DNDEBUG, which would
 * silently remove it.
 *
 *   DSM_ASSERT  checks for programming errors in every build. It costs one predictable branch, and
 *               aborts with the file, line and expression
 *   DSM_DEBUG   checks only in builds with -DDSM_DEBUG_CHECKS (C tests, sanitizers)
 *
 * Do not use either on bytes from a segment. Those are input (I-10), and invalid ones must result
 * in DSM_CORRUPT.
 */
#ifndef DSM_BASE_CHECK_H
#define DSM_BASE_CHECK_H

_Noreturn void dsm__assert_failed(const char *file, int line, const char *expression);

#define DSM_ASSERT(expression)                                                                     \
  ((expression) ? (void)0 : dsm__assert_failed(__FILE__, __LINE__, #expression))

#ifdef DSM_DEBUG_CHECKS
#define DSM_DEBUG(expression) DSM_ASSERT(expression)
#else
#define DSM_DEBUG(expression) ((void)0)
#endif

#define DSM_LIKELY(expression) __builtin_expect(!!(expression), 1)
#define DSM_UNLIKELY(expression) __builtin_expect(!!(expression), 0)

#endif
