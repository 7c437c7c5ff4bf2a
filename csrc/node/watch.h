/* Detects process exits through pidfds, and provides a wakeup socket for joining processes.
 *
 * The kernel wakes the service thread as soon as a participant exits, with no false
 * positives (I-6). Descriptors belong to one incarnation, whose exit is reported once. A reused
 * slot gets new descriptors.
 *
 * An exit has two stages. After a fatal signal the threads exit one by one. The last thread first
 * frees the memory, which takes about a millisecond per few MiB. Nodes and the owner therefore have
 * two more descriptors, for two threads that every node has. At most one of those can be the last
 * thread, so the other signals the start of the exit, however much memory there is. This early
 * signal is only informational. A takeover waits for the descriptor of the process.
 *
 * Only the workers and the first clients get descriptors, because a process often may open only
 * 1,024. The other clients are polled, a few at each refresh.
 *
 *   I  a service thread that stops normally first removes its thread id from the slot
 *
 * Private to one service thread. Callbacks run in that thread, with no lock held.
 */
#ifndef DSM_NODE_WATCH_H
#define DSM_NODE_WATCH_H

#include "../mem/space.h"

typedef struct dsm_watched {
  uint32_t incarnation;
  int descriptor; /* pidfd of the process; -1: none */
  dsm_os_process process;
  int threads[2];      /* descriptors of its service threads; -1: none */
  uint32_t numbers[2]; /* ids of those threads; 0: not known yet */
  bool over;           /* this incarnation's exit was reported */
} dsm_watched;

typedef struct dsm_watch {
  dsm_watched participants[DSM_PARTICIPANTS_MAX];
  uint32_t used; /* entries from this index on are not initialized */
  uint32_t turn; /* selects the clients that are polled next */
  int poller, wakeup, stop;
} dsm_watch;

typedef enum dsm_ending {
  DSM_ENDING_STARTED, /* the exit has started; this stage is not always reported */
  DSM_ENDING_OVER,    /* all threads have exited */
} dsm_ending;

/* Called when an incarnation exits. `noticed_ns` is the time of detection. */
typedef void dsm_watch_death(void *context, uint32_t participant, uint32_t incarnation,
                             dsm_ending ending, uint64_t noticed_ns);

dsm_status dsm_watch_open(dsm_watch *watch, const dsm_space *space);
void dsm_watch_close(dsm_watch *watch);
/* Starts watching the participants that have joined, and reports those that are already dead. */
void dsm_watch_refresh(dsm_watch *watch, const dsm_space *space, dsm_watch_death *on_death,
                       void *context);
/* Waits at most wait_ms for an exit or a wake-up. Returns false once the `stop` event is set. */
bool dsm_watch_wait(dsm_watch *watch, const dsm_space *space, uint32_t wait_ms,
                    dsm_watch_death *on_death, void *context);

#endif
