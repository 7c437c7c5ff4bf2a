/* The crash point hook. It is the only file-scope state, and exists only in test builds. */
#include "crash.h"

#ifdef DSM_CRASH_POINTS
void (*dsm_crash_hook)(const char *name);
#else
typedef int dsm__crash_points_are_off;
#endif
