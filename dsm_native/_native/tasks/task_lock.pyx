# The one lock under which a free-threaded build moves the tasks of a process.
#
# The scheduler is made of steps that the GIL makes atomic. Without the GIL, those steps run in the
# critical section of `task_lock`. Like the GIL, it is released whenever its holder blocks, so a
# signal handler or a finalizer may still wait for a task. With the GIL, nothing here has an effect.
#
# A wait for the lock of a queue, a type or another object releases a critical section too, and can
# happen in the middle of a step. The holder therefore leaves its id behind. A thread that finds an
# id waits for that holder to finish, unless the holder has blocked where the GIL would be released.
cimport cython
from cpython.object cimport PyObject
from dsm_native._native.core cimport dsm_os_monotonic_ns, dsm_os_pause, uint64_t
from dsm_native._native.free_threading cimport (
    HAS_GIL, begin_section, end_section, first_lock_waiter, make_immortal, resume_threads,
    stop_threads,
)

import os
from types import FunctionType, GetSetDescriptorType, MethodDescriptorType, MethodType


cdef extern from "Python.h":
    ctypedef struct Class "PyTypeObject":
        PyObject *tp_dict
    ctypedef struct PyThreadState:
        uint64_t id
    void PyType_Modified(Class *kind)
    PyThreadState *PyThreadState_Get()


cdef enum:
    PAUSE_US = 20
    GRACE_NS = 2000000  # for a holder to finish, before all threads are stopped to check on it

cdef object task_lock
cdef uint64_t holder  # the id of the thread that is inside a step, or 0


def _create_lock():
    # A forked child needs a new one, because the old one may just have passed to another thread.
    global task_lock, holder
    task_lock, holder = object(), 0
    make_immortal(task_lock)


if not HAS_GIL:
    _create_lock()
    os.register_at_fork(after_in_child=_create_lock)


cdef void await_holder() noexcept:
    global holder
    cdef uint64_t check_at = dsm_os_monotonic_ns() + GRACE_NS
    while holder:
        with nogil:
            dsm_os_pause(PAUSE_US)
        if holder and dsm_os_monotonic_ns() > check_at:
            stop_threads()
            if first_lock_waiter(holder) != holder:
                holder = 0
            resume_threads()
            check_at = dsm_os_monotonic_ns() + GRACE_NS


cdef void acquire(Hold *hold) noexcept:
    global holder
    cdef uint64_t thread = PyThreadState_Get().id
    begin_section(&hold.section, <PyObject *>task_lock)
    hold.is_nested = holder == thread
    if not hold.is_nested:
        await_holder()
        holder = thread


cdef void release(Hold *hold) noexcept:
    global holder
    if not hold.is_nested and holder == PyThreadState_Get().id:
        holder = 0
    end_section(&hold.section)


@cython.final
@cython.internal
cdef class GuardedFunction:
    cdef readonly object __wrapped__

    def __cinit__(self, function):
        self.__wrapped__ = function

    def __call__(self, *arguments, **named):
        cdef Hold hold
        lock_tasks(&hold)
        try:
            return self.__wrapped__(*arguments, **named)
        finally:
            unlock_tasks(&hold)

    def __get__(self, instance, owner):
        return self if instance is None else MethodType(self, instance)


@cython.final
@cython.internal
cdef class GuardedAttribute:
    cdef object get, set

    def __cinit__(self, descriptor):
        self.get, self.set = descriptor.__get__, descriptor.__set__

    def __get__(self, instance, owner):
        cdef Hold hold
        if instance is None:
            return self
        lock_tasks(&hold)
        try:
            return self.get(instance)
        finally:
            unlock_tasks(&hold)

    def __set__(self, instance, value):
        cdef Hold hold
        lock_tasks(&hold)
        try:
            self.set(instance, value)
        finally:
            unlock_tasks(&hold)


def guarded(function):
    """Decorate a function or a method, so that it runs under the task lock."""
    return function if HAS_GIL else GuardedFunction(function)


def guard_members(kind, *names):
    """Put these methods and compiled attributes of a class under the task lock."""
    if HAS_GIL:
        return
    cdef Class *raw = <Class *><PyObject *>kind
    cdef dict members = <dict>raw.tp_dict  # `setattr` refuses a compiled class
    for name in names:
        if type(members[name]) in (FunctionType, MethodDescriptorType):
            members[name] = GuardedFunction(members[name])
        elif type(members[name]) is GetSetDescriptorType:
            members[name] = GuardedAttribute(members[name])
    PyType_Modified(raw)


def guard_class(kind, *exempt):
    """Put all members that a class defines under the task lock, and return the class.

    Args:
        kind: The class. Of its special methods, only `__bool__` of a Python class is guarded.
        exempt: The names of methods that wait or run user code, and take the lock themselves.
    """
    guard_members(kind, *[name for name in vars(kind) if name not in exempt
                          and (name == "__bool__" or not name.startswith("__"))])
    return kind
