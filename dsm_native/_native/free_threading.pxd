# What replaces the GIL in a free-threaded build. With the GIL, each of these compiles to the plain
# operation or to nothing. docs/internals.md explains the three rules, which cover this state:
#
# 1. No lock
#    - Per thread: hit and miss counts, and idle picklers.
#    - Atomic words: serial numbers, and a channel's position.
#    - The cache of names, which holds only immortal strings.
#    - The caches of dtypes, array headers and enum keys, and lookups in a process-local cache. Each
#      access is one operation of a dict or list that returns its own reference.
# 2. Replaced while all threads are stopped
#    - A handle's mappings. Before `close` unmaps them, it outwaits the threads that were stopped in
#      a wait for an object's lock. Calls that block hold a reference.
#    - An array's mapping, a ring's points, and the cluster of a metric or a memoized function.
#    - The identity of a forked child. One thread joins, and the others wait in the handle's
#      section. inherited_locks.pxi handles the object locks that the child inherits.
# 3. In a critical section
#    - The containers in the value of a put (record_borrowing.pxi).
#    - In their owner's section: open records of primitives, lines of waiters, readers of events, a
#      session's clock, a ring's weights, changes of a process-local cache, and fields that are set
#      on first use.
#    - Under the task lock (task_lock.pyx): the submitter's tasks, queues, mailboxes, maps and
#      stored arguments, and a node's reads of its mailboxes. Replies use the endpoint's section.
#      Pickling and tasks run outside both.
#
# Transactions, listings, listeners, checkpoint buffers and simulations belong to one thread each.
# The C core treats the threads of one process like other processes.
#
# In Python, `list(x)` is atomic for an exact list, dict or set, but a deque needs `x.copy()`. An
# object that another thread has dropped lives until its creator runs bytecode, so a compiled loop
# that hands out objects calls an empty Python function in each round (call_owner.pxi).
from cpython.ref cimport PyObject
from libc.stdint cimport uint64_t


cdef extern from "Python.h":
    """
    #ifdef Py_GIL_DISABLED
    PyAPI_FUNC(void) _PyEval_StopTheWorld(PyInterpreterState *);
    PyAPI_FUNC(void) _PyEval_StartTheWorld(PyInterpreterState *);

    #define DSM_HAS_GIL 0
    #define dsm__stop_threads() _PyEval_StopTheWorld(PyInterpreterState_Get())
    #define dsm__resume_threads() _PyEval_StartTheWorld(PyInterpreterState_Get())
    #define dsm__increment(word) __atomic_add_fetch(word, 1, __ATOMIC_RELAXED)
    #define dsm__replace_word(word, old, new) __sync_bool_compare_and_swap(word, old, new)
    #define dsm__publish(place, item) __atomic_store_n(place, item, __ATOMIC_RELEASE)
    #define dsm__make_immortal(item) Py_SET_REFCNT(item, (Py_ssize_t)UINT32_MAX + 1)
    #define dsm__is_immortal PyUnstable_IsImmortal
    #define dsm__defer_counting PyUnstable_Object_EnableDeferredRefcount
    #define dsm__allow_revival PyUnstable_EnableTryIncRef
    #define dsm__revive(item) (PyUnstable_TryIncRef(item) ? (item) : Py_None)
    #define dsm__list_item PyList_GetItemRef
    #define dsm__section PyCriticalSection
    #define dsm__begin_section PyCriticalSection_Begin
    #define dsm__end_section PyCriticalSection_End

    static inline PyObject *dsm__dict_item(PyObject *mapping, PyObject *key) {
      PyObject *item;
      return PyDict_GetItemRef(mapping, key, &item) ? item : Py_None;
    }

    /* A critical section has no mutex while its thread waits for it. The low bits are flags. */
    static inline uint64_t dsm__first_lock_waiter(uint64_t least) {
      uint64_t first = 0;
      for (PyThreadState *thread = PyInterpreterState_ThreadHead(PyInterpreterState_Get());
           thread != NULL; thread = PyThreadState_Next(thread)) {
        const PyCriticalSection *section = (void *)(thread->critical_section & ~(uintptr_t)3);
        if (section && !section->_cs_mutex && thread->id >= least && (!first || thread->id < first))
          first = thread->id;
      }
      return first;
    }
    #else
    #define DSM_HAS_GIL 1
    #define dsm__stop_threads() ((void)0)
    #define dsm__resume_threads() ((void)0)
    #define dsm__first_lock_waiter(least) 0
    #define dsm__increment(word) (++*(word))
    #define dsm__replace_word(word, old, new) (*(word) == (old) ? (*(word) = (new), 1) : 0)
    #define dsm__publish(place, item) (*(place) = (item))
    #define dsm__make_immortal(item) ((void)(item))
    #define dsm__is_immortal(item) 0
    #define dsm__defer_counting(item) ((void)(item))
    #define dsm__allow_revival(item) ((void)(item))
    #define dsm__revive Py_NewRef
    #define dsm__list_item(items, index) Py_NewRef(PyList_GET_ITEM(items, index))
    #define dsm__section char
    #define dsm__begin_section(section, owner) ((void)0)
    #define dsm__end_section(section) ((void)0)

    static inline PyObject *dsm__dict_item(PyObject *mapping, PyObject *key) {
      PyObject *item = PyDict_GetItemWithError(mapping, key);
      return item == NULL && PyErr_Occurred() ? NULL : Py_NewRef(item == NULL ? Py_None : item);
    }
    #endif
    """
    const bint HAS_GIL "DSM_HAS_GIL"

    # Between these two, each other thread is running Python code, blocked, or in `with nogil`. The
    # caller may only store fields. It must not raise, free an object or take an object's lock.
    void stop_threads "dsm__stop_threads"() noexcept
    void resume_threads "dsm__resume_threads"() noexcept
    # A thread also counts as stopped while it waits for the lock of a dict, a type or another
    # object. That can be in the middle of a step that the GIL would not interrupt. With all threads
    # stopped, this returns the lowest id from `least` on of a thread in such a wait, or 0.
    uint64_t first_lock_waiter "dsm__first_lock_waiter"(uint64_t least) noexcept

    ctypedef struct Section "dsm__section":
        pass
    void begin_section "dsm__begin_section"(Section *section, PyObject *owner) noexcept
    void end_section "dsm__end_section"(Section *section) noexcept

    uint64_t increment "dsm__increment"(uint64_t *word) noexcept  # returns the new value
    bint replace_word "dsm__replace_word"(uint64_t *word, uint64_t old, uint64_t new) noexcept
    # Stores a pointer after all earlier stores.
    void publish "dsm__publish"(void **place, void *item) noexcept

    # Threads that count references to one object contend for its cache line.
    void make_immortal "dsm__make_immortal"(object constant) noexcept
    bint is_immortal "dsm__is_immortal"(PyObject *item) noexcept
    # Python code no longer counts its references to the object. Only the collector can free it.
    void defer_counting "dsm__defer_counting"(object shared) noexcept

    # For a table of addresses, from which each object removes itself under a lock when it is freed.
    # `revive` needs that lock, and returns None for an object that is being freed.
    void allow_revival "dsm__allow_revival"(object item) noexcept
    object revive "dsm__revive"(PyObject *item)

    # Lookups without a lock, in containers that other threads change. Without bounds checks, Cython
    # borrows the item of a list.
    object list_item "dsm__list_item"(PyObject *items, Py_ssize_t index)
    object dict_item "dsm__dict_item"(PyObject *mapping, object key)  # None if it is absent
