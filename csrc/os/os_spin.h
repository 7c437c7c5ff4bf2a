/* The short, busy wait that precedes a sleep on a mutex. */
#ifndef DSM_OS_OS_SPIN_H
#define DSM_OS_OS_SPIN_H

#include "os.h"

/* About three microseconds: longer than most critical sections, shorter than a futex round trip. */
#define DSM_OS_SPIN_ROUNDS 96
#define DSM_OS_SPIN_PAUSES 4

static inline dsm_os_lock dsm_os_mutex_spin(dsm_os_mutex_shm *mutex) {
  for (int round = 0; round < DSM_OS_SPIN_ROUNDS; round++) {
    for (int pause = 0; pause < DSM_OS_SPIN_PAUSES; pause++) dsm_cpu_relax();
    dsm_os_lock result = dsm_os_mutex_try(mutex);
    if (result != DSM_OS_LOCK_BUSY) return result;
  }
  return DSM_OS_LOCK_BUSY;
}

#endif
