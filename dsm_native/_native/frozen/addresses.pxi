# Part of frozen.pyx: delays the reuse of the addresses of views.
#
# Serializers remember containers by `id`, because a built-in container keeps its items alive. A
# view does not. The memory of a freed view therefore waits in a ring, where it refers to no image.
# Without the GIL, threads use different rings as far as possible.

cdef extern from "Python.h":
    """
    #define DSM_DELAYED_VIEWS 4096
    #define DSM_VIEW_RINGS 64
    typedef struct { size_t next; void *spare, *blocks[DSM_DELAYED_VIEWS]; } dsm_view_ring;

    #ifdef Py_GIL_DISABLED
    static dsm_view_ring dsm_view_rings[DSM_VIEW_RINGS];

    static void dsm_free_view(void *view) {
      dsm_view_ring *ring = &dsm_view_rings[PyThreadState_Get()->id % DSM_VIEW_RINGS];
      size_t index = __atomic_load_n(&ring->next, __ATOMIC_RELAXED);
      __atomic_store_n(&ring->next, (index + 1) % DSM_DELAYED_VIEWS, __ATOMIC_RELAXED);
      PyObject_Free(__atomic_exchange_n(&ring->blocks[index], view, __ATOMIC_ACQ_REL));
    }
    #define dsm_allocate_view PyType_GenericAlloc
    #else
    static dsm_view_ring dsm_views;

    static void dsm_free_view(void *view) {
      void **oldest = &dsm_views.blocks[dsm_views.next++ % DSM_DELAYED_VIEWS];
      if (dsm_views.spare != NULL) PyObject_Free(dsm_views.spare);
      dsm_views.spare = *oldest;
      *oldest = view;
      char *next = dsm_views.blocks[dsm_views.next % DSM_DELAYED_VIEWS];
      for (int line = 0; next != NULL && line < 3; line++) __builtin_prefetch(next + 64 * line, 1);
    }
    /* Bypassing the allocator makes up for the colder memory. All views have the same size. */
    static PyObject *dsm_allocate_view(PyTypeObject *kind, Py_ssize_t count) {
      void *block = dsm_views.spare;
      if (block == NULL) return PyType_GenericAlloc(kind, count);
      dsm_views.spare = NULL;
      return PyObject_Init(memset(block, 0, (size_t)kind->tp_basicsize), kind);
    }
    #endif

    static void dsm_delay_reuse(PyObject *kind) {
      ((PyTypeObject *)kind)->tp_alloc = dsm_allocate_view;
      ((PyTypeObject *)kind)->tp_free = dsm_free_view;
    }
    """
    void dsm_delay_reuse(object kind)


cdef int delay_reuse(tuple kinds) except -1:
    for kind in kinds:
        if kind.__basicsize__ != (<object>View).__basicsize__:
            raise SystemError(f"a {kind.__name__} cannot reuse the memory of other views")
        dsm_delay_reuse(kind)
    return 0


delay_reuse((FrozenDict, FrozenList, FrozenSet))
