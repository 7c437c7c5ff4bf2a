/* Crash points: a name for every place where a kill would leave a distinct state.
 *
 * They compile to nothing in a release. With -DDSM_CRASH_POINTS each one calls the test's hook with
 * its name. The hook may SIGKILL the process, or jump out of it in the simulated system.
 */
#ifndef DSM_BASE_CRASH_H
#define DSM_BASE_CRASH_H

#ifdef DSM_CRASH_POINTS
extern void (*dsm_crash_hook)(const char *name);
#define DSM_CRASH_POINT(name)                                                                      \
  do {                                                                                             \
    if (dsm_crash_hook) dsm_crash_hook(name);                                                      \
  } while (0)
#else
#define DSM_CRASH_POINT(name) ((void)0)
#endif

#endif
