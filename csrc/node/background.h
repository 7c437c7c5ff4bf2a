/* A native background thread that sleeps until it is woken. background_worker.h and
 * integrity_worker.h use it.
 *
 * No wakeup is lost: the thread reads the wakeup word, checks for work, and sleeps only if the word
 * is unchanged. `stop` is reported once, and the work function decides whether to run a final
 * round.
 *
 *   operation            caller                  blocks
 *   dsm_background_ring  any thread of ours      no
 *   dsm_background_stop  the thread's owner      until the thread has exited
 *   the others           the background thread   only to sleep
 */
#ifndef DSM_NODE_BACKGROUND_H
#define DSM_NODE_BACKGROUND_H

#include "../base/atomic.h"
#include "../os/os.h"

typedef struct dsm_background {
  dsm_os_thread *thread;
  dsm_atomic_u32 wakeup, stop;
} dsm_background;

/* Runs work(argument) in a new thread. */
static inline dsm_status dsm_background_start(dsm_background *self, void (*work)(void *),
                                              void *argument) {
  return dsm_os_thread_start(work, argument, &self->thread);
}

static inline void dsm_background_ring(dsm_background *self) {
  dsm_fetch_add_relaxed_u32(&self->wakeup, 1);
  dsm_os_word_wake(&self->wakeup, 1);
}

static inline void dsm_background_stop(dsm_background *self) {
  dsm_store_release_u32(&self->stop, 1);
  dsm_background_ring(self);
  dsm_os_thread_join(self->thread);
}

static inline bool dsm_background_stopping(const dsm_background *self) {
  return dsm_load_acquire_u32(&self->stop) == 1;
}

/* Reads the wakeup word. Call it before checking for work, and pass the result to the sleep. */
static inline uint32_t dsm_background_listen(const dsm_background *self) {
  return dsm_load_acquire_u32(&self->wakeup);
}

static inline void dsm_background_sleep(const dsm_background *self, uint32_t heard,
                                        uint32_t sleep_us) {
  dsm_os_word_wait(&self->wakeup, heard, sleep_us);
}

#endif
