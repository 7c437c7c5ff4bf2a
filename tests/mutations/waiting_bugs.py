"""Mutations of listeners, channels and key locks."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a change of a key wakes no sleeping thread",
        "listeners",
        "os/os_linux_wait.c",
        "FUTEX_WAKE, count,",
        "FUTEX_WAKE_PRIVATE, count,",
    ),
    Bug(
        "a writer does not wake an event loop",
        "listeners",
        "mem/listeners.c",
        "  if (socket_count) dsm_os_wakeup_socket_wake(sockets, socket_count);\n",
        "",
    ),
    Bug(
        "an event loop is woken only once",
        "listeners",
        "mem/listeners.c",
        "  dsm_exchange_acq_rel_u32(&listener->signaled, 0);\n",
        "",
    ),
    Bug(
        "the listeners of dead processes are never freed",
        "listeners",
        "mem/listeners.c",
        "  free_abandoned(call->space, table, self);\n",
        "",
    ),
    Bug(
        "a channel retains one message too few",
        "channels",
        "channel/channel.c",
        "*number - dsm_min(*number, history), bound",
        "*number - dsm_min(*number, history - 1), bound",
    ),
    Bug(
        "a message is committed before it is stored",
        "channels",
        "channel/channel.c",
        "DSM_SYNC_CHANNEL_STARTED, *number);",
        "DSM_SYNC_CHANNEL_STARTED, *number);\n"
        "set_word(call->space, sync, DSM_SYNC_CHANNEL_LAST, *number);",
    ),
    Bug(
        "the message of a killed writer is never freed",
        "channels",
        "channel/channel.c",
        "  DSM_TRY(dsm__message_discard(call, sync, *last + 1));\n",
        "",
    ),
    Bug(
        "the packed message of a killed writer hides its successor",
        "channels",
        "channel/messages.c",
        "  dsm__tail_discard(call->space, sync, number);\n",
        "",
    ),
    Bug(
        "a key lock is taken from a holder that has changed",
        "key_locks",
        "object/key_lock.c",
        "    if (!same_holder(&holder, previous)) return DSM_VERSION_CONFLICT;\n",
        "",
    ),
    Bug(
        "a key lock overwrites the slot of another key",
        "key_locks",
        "object/key_lock.c",
        "(state && dsm_key_lock_placed(",
        "(false && dsm_key_lock_placed(",
    ),
    Bug(
        "a key lock that is held as an object is also given its slot",
        "key_locks",
        "object/key_lock.c",
        "      may_have_objects(space, key->region, stripe) ||\n",
        "",
    ),
)
