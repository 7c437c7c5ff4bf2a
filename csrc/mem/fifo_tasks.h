/* The tasks of a joinable FIFO. Each message is a task, which ends when it is done or lost.
 *
 * A task is lost if the process that took it was killed. Lost tasks are computed from the counts of
 * the live consumers, so a killed one may leave its own count in any state. That is valid only
 * while each process finishes its own tasks. Once a process finishes another's task, or leaves one
 * open on purpose, the FIFO is "delegated" and no further task is lost.
 *
 * All functions but the last two need the consumers' mutex.
 */
#ifndef DSM_MEM_FIFO_TASKS_H
#define DSM_MEM_FIFO_TASKS_H

#include "fifo.h"

/* Returns the calling process's number as a consumer, or DSM_FIFO_CONSUMERS if it cannot get one.
 * The functions below accept both. */
uint32_t dsm_fifo_enter(dsm_fifo *fifo);
void dsm_fifo_leave(dsm_fifo *fifo, uint32_t consumer);
/* Accompanies the commit of a get. */
void dsm_fifo_start_task(dsm_fifo *fifo, uint32_t consumer);
/* Returns false if all tasks are done already. */
bool dsm_fifo_finish_task(dsm_fifo *fifo, uint32_t consumer);
/* Follows the commit of a get whose message is dropped. Its task counts as done. */
void dsm_fifo_discard_task(dsm_fifo *fifo);
/* Ends the open tasks if all of them belong to killed consumers, and returns their number. */
uint64_t dsm_fifo_end_lost_tasks(dsm_fifo *fifo);
/* The tasks that are neither done nor lost. */
uint64_t dsm_fifo_open_tasks(const dsm_fifo *fifo);
/* How often the last open task has ended. A joiner must notice that even if a put follows. */
uint64_t dsm_fifo_completions(const dsm_fifo *fifo);

#endif
