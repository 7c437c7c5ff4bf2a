# Registers the fork handlers that protect the views of a child (csrc/node/fork_pins.h). handle.pyx
# includes this file.
#
# If the cluster has no space or slot for the child's pins, the views get their own pages first. A
# thread that forks without the GIL skips that, because its child cannot run Python.
cdef extern from "node/fork_pins.h":
    """
    #include <pthread.h>
    static dsm_fork_list dsm__fork_list;

    static void dsm__hand_over_pins(void) { dsm_fork_pins_finish_in_parent(&dsm__fork_list); }
    static void dsm__adopt_pins(void) { dsm_fork_pins_finish_in_child(&dsm__fork_list); }

    /* An import that Ctrl-C has ended runs again. A second handler would wait for the first. */
    static int dsm__register_pins(void (*before)(void)) {
      static int error = -1;
      if (error) error = pthread_atfork(before, dsm__hand_over_pins, dsm__adopt_pins);
      return error;
    }

    #define dsm__copy_pins() dsm_fork_pins_prepare(&dsm__fork_list)
    #define dsm__protect_views(cluster) dsm_fork_list_add(&dsm__fork_list, cluster)
    #define dsm__take_pin_failure() dsm_exchange_acq_rel_u32(&dsm__fork_list.failed, 0)
    """
    int register_pin_handlers "dsm__register_pins"(void (*before)() noexcept) noexcept
    void copy_pins "dsm__copy_pins"() noexcept
    void protect_views_in_children "dsm__protect_views"(dsm_cluster *cluster) noexcept
    bint take_pin_failure "dsm__take_pin_failure"() noexcept
    bint PyGILState_Check() noexcept


cdef void protect_inherited_views() noexcept:
    copy_pins()
    if take_pin_failure() and PyGILState_Check():
        detach_views()


if register_pin_handlers(protect_inherited_views):
    raise MemoryError("cannot register a fork handler")
