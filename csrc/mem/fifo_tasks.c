/* Counts the tasks of a joinable FIFO. See fifo_tasks.h. */
#include "fifo_tasks.h"

static bool is_alive(const dsm_fifo_consumer_shm *consumer) {
  return dsm_os_process_alive(&(dsm_os_process){(uint32_t)consumer->pid, consumer->start_ticks});
}

uint32_t dsm_fifo_enter(dsm_fifo *fifo) {
  dsm_fifo_shm *shared = fifo->shared;
  dsm_os_process self;
  uint32_t number = 0;
  if (dsm_os_process_self(&self) != DSM_OK) return DSM_FIFO_CONSUMERS;
  for (; number < shared->consumer_count; number++) {
    const dsm_fifo_consumer_shm *known = &shared->consumers[number];
    if (known->pid == self.pid && known->start_ticks == self.start_ticks) return number;
  }
  if (number < DSM_FIFO_CONSUMERS)
    shared->consumer_count++;
  else
    for (number = 0; number < DSM_FIFO_CONSUMERS && is_alive(&shared->consumers[number]);) number++;
  if (number < DSM_FIFO_CONSUMERS)
    shared->consumers[number] = (dsm_fifo_consumer_shm){self.pid, self.start_ticks, 0};
  return number;
}

static bool has_open_tasks(const dsm_fifo_shm *shared, uint32_t consumer) {
  return consumer < DSM_FIFO_CONSUMERS && shared->consumers[consumer].open_tasks;
}

void dsm_fifo_leave(dsm_fifo *fifo, uint32_t consumer) {
  if (has_open_tasks(fifo->shared, consumer)) fifo->shared->is_delegated = 1;
}

void dsm_fifo_start_task(dsm_fifo *fifo, uint32_t consumer) {
  if (consumer < DSM_FIFO_CONSUMERS)
    fifo->shared->consumers[consumer].open_tasks++;
  else
    fifo->shared->is_delegated = 1;
}

static void notify_joiners(dsm_fifo *fifo) {
  if (!dsm_fifo_ready(fifo, DSM_FIFO_JOIN)) return;
  dsm_store_release_u64(&fifo->shared->completions, dsm_fifo_completions(fifo) + 1);
  dsm_fifo_wake(fifo, DSM_FIFO_JOIN);
}

bool dsm_fifo_finish_task(dsm_fifo *fifo, uint32_t consumer) {
  dsm_fifo_shm *shared = fifo->shared;
  uint64_t done = dsm_load_relaxed_u64(&shared->done_tasks);
  uint64_t lost = dsm_load_relaxed_u64(&shared->lost_tasks);
  if (done == dsm_load_acquire_u64(&shared->ends[DSM_FIFO_PUT].count)) return false;
  if (has_open_tasks(shared, consumer)) {
    shared->consumers[consumer].open_tasks--;
  } else {
    shared->is_delegated = 1;
    /* The program may stand in for a killed consumer, whose task must not count twice. */
    if (lost) dsm_store_release_u64(&shared->lost_tasks, lost - 1);
  }
  dsm_store_release_u64(&shared->done_tasks, done + 1);
  notify_joiners(fifo);
  return true;
}

void dsm_fifo_discard_task(dsm_fifo *fifo) {
  dsm_fifo_shm *shared = fifo->shared;
  uint64_t done = dsm_load_relaxed_u64(&shared->done_tasks);
  if (done < dsm_load_acquire_u64(&shared->ends[DSM_FIFO_PUT].count))
    dsm_store_release_u64(&shared->done_tasks, done + 1);
  notify_joiners(fifo);
}

uint64_t dsm_fifo_end_lost_tasks(dsm_fifo *fifo) {
  dsm_fifo_shm *shared = fifo->shared;
  if (shared->is_delegated || dsm_fifo_length(fifo)) return 0;
  for (uint32_t number = 0; number < shared->consumer_count; number++) {
    if (has_open_tasks(shared, number) && is_alive(&shared->consumers[number])) return 0;
    shared->consumers[number].open_tasks = 0;
  }
  uint64_t lost = dsm_load_relaxed_u64(&shared->ends[DSM_FIFO_GET].count) -
                  dsm_load_relaxed_u64(&shared->done_tasks);
  uint64_t earlier = dsm_exchange_acq_rel_u64(&shared->lost_tasks, lost);
  notify_joiners(fifo);
  return lost - earlier;
}

uint64_t dsm_fifo_open_tasks(const dsm_fifo *fifo) {
  uint64_t ended = dsm_load_acquire_u64(&fifo->shared->done_tasks);
  ended += dsm_load_acquire_u64(&fifo->shared->lost_tasks);
  uint64_t added = dsm_load_acquire_u64(&fifo->shared->ends[DSM_FIFO_PUT].count);
  return added > ended ? added - ended : 0;
}

uint64_t dsm_fifo_completions(const dsm_fifo *fifo) {
  return dsm_load_acquire_u64(&fifo->shared->completions);
}
