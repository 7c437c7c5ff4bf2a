/* The list of status codes.
 *
 * Every fallible function of the core returns a dsm_status. The list expands into the enum, the
 * names, the messages and the table of Python exceptions in dsm_native/_native. A test checks that
 * all four agree. The columns are the name, the Python exception class, and a message that is
 * understandable without context.
 */
#ifndef DSM_BASE_STATUS_H
#define DSM_BASE_STATUS_H

#define DSM_STATUS_LIST(X)                                                                         \
  X(OK, "", "success")                                                                             \
  X(NOT_FOUND, "KeyNotFoundError", "no such key")                                                  \
  X(RETRY, "DSMError", "a concurrent change interrupted the operation; retry it")                  \
  X(CLOSED, "ClosedError", "the handle or its cluster is closed")                                  \
  X(FORKED, "ForkedError", "the handle belongs to the parent process")                             \
  X(USAGE, "UsageError", "an argument is outside its documented range")                            \
  X(EXISTS, "ClusterExistsError", "a cluster of that name is already running")                     \
  X(NO_CLUSTER, "ClusterNotFoundError", "no cluster of that name is running")                      \
  X(LOCK_TIMEOUT, "LockTimeoutError", "the lock was not acquired before the timeout")              \
  X(VERSION_CONFLICT, "VersionConflictError",                                                      \
    "the object's version differs from the expected version")                                      \
  X(ABORTED, "TransactionAbortedError", "an object that the transaction depends on was changed")   \
  X(KEY_TOO_LONG, "KeyTooLongError", "the encoded key exceeds the maximum key length")             \
  X(WRONG_TYPE, "ValueTypeError", "the stored value has the wrong type for this operation")        \
  X(OVERFLOW, "CounterOverflowError", "the counter would leave the 64-bit signed range")           \
  X(CLOCK_OFFSET, "ClockOffsetError",                                                              \
    "a timestamp is ahead of the clock by more than the allowed offset")                           \
  X(CLOCK_OVERFLOW, "ClockOverflowError", "the clock has reached the end of its range")            \
  X(STORE_FULL, "StoreFullError", "the system or the segment has no space for the value")          \
  X(TOO_MANY, "LimitError", "a fixed-size table of the control segment is full")                   \
  X(TORN, "TornWriteError", "a writer was killed while changing tiles that have no undo image")    \
  X(CORRUPT, "CorruptError", "data in a segment is corrupt")                                       \
  X(NO_REPLICAS, "NoReplicasAvailableError", "no replica of the object is valid")                  \
  X(LAYOUT, "LayoutError", "the segment has an incompatible layout version")                       \
  X(NOT_OWNER, "NotOwnerError", "the caller does not hold the resource that it tried to release")  \
  X(BROKEN, "BrokenBarrierError", "the barrier is broken")                                         \
  X(BEHIND, "ReplicaBehindError", "a replica of a replicated region is lagging")                   \
  X(UNREACHABLE, "UnreachableError", "the link to a replica of a replicated region is cut")        \
  X(SHUT_DOWN, "QueueShutDownError", "the queue was shut down")                                    \
  X(OS, "SystemCallError", "a system call failed")

typedef enum dsm_status {
#define DSM_STATUS_ENUM(name, exception, message) DSM_##name,
  DSM_STATUS_LIST(DSM_STATUS_ENUM)
#undef DSM_STATUS_ENUM
      DSM_STATUS_COUNT
} dsm_status;

const char *dsm_status_name(dsm_status status);
const char *dsm_status_exception(dsm_status status);
const char *dsm_status_message(dsm_status status);

#define DSM_TRY(expression)                                                                        \
  do {                                                                                             \
    dsm_status dsm_try_status = (expression);                                                      \
    if (__builtin_expect(dsm_try_status != DSM_OK, 0)) return dsm_try_status;                      \
  } while (0)

#endif
