# The wait of a submitter's threads for replies. worker_channel.pyx includes this file.

cdef extern from "base/atomic.h" nogil:
    uint64_t dsm_fetch_or_acq_rel_u64(dsm_atomic_u64 *word, uint64_t bits) noexcept


cdef class Wakeup:
    """The object on which this process waits for replies from nodes.

    It holds the mapping but not the handle. A cluster that its owner has dropped therefore stops
    even while the collector thread waits here.
    """

    cdef dsm_cluster *cluster
    cdef int sender
    cdef public uint32_t nodes  # the number of open channels, counted from the first
    cdef public bint over       # ends the current wait, and all later ones at once
    cdef uint32_t answered      # the count of wake-up calls when the last wait ended
    cdef uint32_t spin_ns
    cdef object __weakref__

    def __cinit__(self, Handle handle):
        handle_ready(handle)
        self.cluster = handle.cluster
        self.sender = handle.space.participant
        dsm_cluster_ref(self.cluster)
        wakeups.add(self)
        # A node that becomes ready notifies only the senders, and no channel is open before that.
        dsm_fetch_or_acq_rel_u64(&self.end(0).all.senders[self.sender // 64],
                                 <uint64_t>1 << (self.sender % 64))

    def __dealloc__(self):
        if self.cluster != NULL:
            dsm_cluster_unref(self.cluster)

    cdef dsm_mailbox_end end(self, uint32_t changes):
        cdef dsm_mailbox_end end
        end.all = dsm_space_mailboxes(&self.cluster.space)
        end.rows = self.cluster.space.layout.sender_max
        end.columns = self.cluster.space.layout.worker_max
        end.nodes = self.nodes
        end.sender = self.sender
        end.node = -1
        end.changes = changes
        end.incarnation = 0
        return end

    def release(self):
        """Release the mapping in a forked child, which has no collector thread."""
        cdef dsm_cluster *cluster = self.cluster
        self.cluster = NULL
        if cluster != NULL:
            dsm_cluster_unref(cluster)

    def changes(self):
        """The number of reported starts and exits of node processes, and of `interrupt_first`."""
        if self.cluster == NULL:
            return 0
        return dsm_load_acquire_u32(&self.end(0).all.wakeups[self.sender].changes)

    cpdef bint others(self) except -1:
        """Whether other processes also submit tasks."""
        cdef dsm_mailboxes_shm *all
        cdef uint64_t senders
        cdef int word
        if self.cluster == NULL:
            return False
        all = self.end(0).all
        for word in range(<int>(dsm_space_slots(&self.cluster.space) + 63) >> 6):
            senders = dsm_load_relaxed_u64(&all.senders[word])
            if word == self.sender // 64:
                senders &= ~(<uint64_t>1 << (self.sender % 64))
            if senders:
                return True
        return False

    def report_progress(self, uint32_t done, uint32_t items):
        """Publish the progress of this process's maps for monitoring. 0 items means no map."""
        cdef dsm_wakeup_shm *wakeup
        if self.cluster != NULL:
            wakeup = &self.end(0).all.wakeups[self.sender]
            dsm_store_relaxed_u32(&wakeup.map_done, done)
            dsm_store_relaxed_u32(&wakeup.map_items, items)

    def lead(self):
        """Make the calling thread the first listener."""
        if self.cluster != NULL:
            dsm_wakeup_lead(&self.end(0).all.wakeups[self.sender])

    def leave(self, uint32_t changes):
        """Stop being the first listener, so that the second one takes over."""
        cdef dsm_mailbox_end end
        if self.cluster != NULL:
            end = self.end(changes)
            dsm_wakeup_leave(&end)

    def listen_first(self, Handle handle, uint32_t changes, uint32_t slices, list channels):
        """Wait for input from any node, for at most `slices` times 50 ms.

        A steady flow of replies would keep the caller in small rounds, on a CPU that a node needs.
        It therefore first sleeps briefly, or until a signal, even if there is input.
        """
        cdef Hold hold
        cdef dsm_mailbox_end end
        cdef dsm_cluster *cluster
        cdef Listeners *own
        cdef uint32_t rung
        cdef bint naps
        lock_tasks(&hold)
        try:
            handle_ready(handle)
            if self.cluster == NULL:  # the scheduler has stopped
                return False
            end = self.end(changes)
            own = <Listeners *>&end.all.wakeups[self.sender]
            rung = dsm_load_acquire_u32(&own.rung[0])
            naps = expects_many_replies(channels)
        finally:
            unlock_tasks(&hold)
        if naps:
            handle_ready(handle)
            cluster = handle.cluster
            dsm_store_relaxed_u32(&own.asleep, 1 + <uint32_t>DSM_LISTENER_FIRST)
            dsm_cluster_enter(cluster)
            with nogil:
                dsm_os_word_wait(&own.rung[0], rung, NAP_NS // 1000)
                dsm_store_relaxed_u32(&own.asleep, 0)
                dsm_cluster_exit(cluster)
        return listen(handle, &end, DSM_LISTENER_FIRST, &self.spin_ns, slices)

    def wake_first(self):
        """Wake the first listener."""
        if self.cluster != NULL:
            dsm_wakeup_pass(&self.end(0).all.wakeups[self.sender])

    def interrupt_first(self, uint32_t changes):
        """End the first listener's wait, even if it is not asleep yet, by reporting a change.

        Return the caller's count of processed changes, with this one added.
        """
        cdef dsm_wakeup_shm *wakeup
        if self.cluster != NULL:
            wakeup = &self.end(0).all.wakeups[self.sender]
            dsm_fetch_add_relaxed_u32(&wakeup.changes, 1)
            dsm_wakeup_signal(wakeup)
            changes += 1
        return changes

    def wake_second(self):
        """Wake the second listener."""
        if self.cluster != NULL:
            dsm_wakeup_signal_second(&self.end(0).all.wakeups[self.sender])

    def wait(self, uint32_t changes, uint32_t slices):
        """Wait as the second listener, for at most `slices` times 50 ms.

        The wait ends at once after a wake-up since the previous wait, such as for a node's start or
        exit. Return False once the cluster has stopped.
        """
        cdef dsm_cluster *cluster = self.cluster
        cdef dsm_mailbox_end end
        cdef uint32_t unused = 0
        cdef uint32_t calls
        cdef uint64_t now = dsm_os_monotonic_ns()
        cdef uint64_t until = now + <uint64_t>slices * DSM_LOCK_SLICE_MS * 1000000
        cdef bint has_input = False
        if cluster == NULL:
            return False
        end = self.end(changes)
        while True:
            with nogil:
                calls = dsm_wakeup_calls(&end.all.wakeups[end.sender])
                while (now < until and not has_input and not self.over and calls == self.answered
                        and dsm_cluster_running(cluster)):
                    has_input = dsm_mailbox_wait(
                        &end, DSM_LISTENER_SECOND, &unused,
                        <uint32_t>min((until - now) // 1000 + 1, DSM_LOCK_SLICE_MS * 1000))
                    now = dsm_os_monotonic_ns()
                    calls = dsm_wakeup_calls(&end.all.wakeups[end.sender])
            # A caller may have taken the input while this thread waited for the GIL. A round of the
            # collector would then only delay that caller.
            if not has_input or dsm_mailbox_has_input(&end):
                break
            has_input = False
        self.answered = calls
        return not self.over and bool(dsm_cluster_running(cluster))


cdef object wakeups = WeakSet()


def _release_all():
    for wakeup in list(wakeups):
        wakeup.release()


call_in_child(_release_all)
