"""The third-party tests that dsm_native cannot pass, each with the reason that it is acceptable.

A key is a pattern of the file (without "suite_"), class and test. Excluded tests still run. One
that passes fails the run, and must be removed from this list.
"""

PRIVATE = "it looks into private fields of theirs"
NAMES = "ours tell their names, not their addresses"
OWNERS = "a lock has an owner, so that it is given back when that dies: no other thread releases it"
WORKERS = "the workers are the cluster's nodes: an executor neither counts nor starts them"
SUBMIT = "what cannot be pickled raises in submit(), not in result()"
ALL = "without n_jobs, all nodes work"
ALONE = "the error is the one of that task, and the executor works on: theirs is broken by it"
HANDLES = "a copy of a handle is of the same cache"
SIZES = "a value counts as one, or as its bytes: there is no getsizeof"
BY_VALUE = "arguments are told apart by value, in whatever process: by their pickle, not their hash"

EXCLUDED = {
    "locks.py::LockTest::test_at_fork_reinit": PRIVATE,
    "locks.py::EventTest::test_at_fork_reinit": PRIVATE,
    "locks.py::Condition*RLockTest::test__is_owned": PRIVATE,
    "locks.py::*RLockTest::test_recursion_count": PRIVATE,
    "locks.py::*RLockTest::test_release_save_unacquired": PRIVATE,
    "locks.py::*::test_repr": NAMES,
    "locks.py::*::test_locked_repr": NAMES,
    "locks.py::LockTest::test_different_thread": OWNERS,
    "locks.py::LockTest::test_reacquire": OWNERS,
    "locks.py::ConditionTest::test_acquire": "a condition of processes has a lock of processes",
    "queues.py::QueueTest::test_shrinking_queue": "the room of a queue is taken when it is made",
    "queues.py::*::test_references": "what is sent to other processes needs a name",
    "managers.py::ContainersTest::test_dict_iter": "others' changes of a dict end no iteration",
    "managers.py::ManagedPoolTest::test_make_pool": "errors keep their type: no RemoteError",
    "managers.py::PoolTest::test_make_pool": PRIVATE,
    "managers.py::PoolTest::test_resource_warning": PRIVATE,
    "managers.py::PoolTest::test_traceback": "the lines of the worker are in a cause of our class",
    "managers.py::Pool*::test_unpickleable_result": "lambdas come back as results",
    "managers.py::PoolLifetimeTest::test_pool_worker_lifetime": PRIVATE,
    "managers.py::TypesTest::test_lock": OWNERS,
    "managers.py::TypesTest::test_bounded_semaphore": "permits of a process return when it ends",
    "executors.py::ExecutorTest::test_idle_process_reuse_*": WORKERS,
    "executors.py::ExecutorTest::test_killed_child": PRIVATE,
    "executors.py::ExecutorTest::test_max_*": WORKERS,
    "executors.py::ExecutorTest::test_saturation": PRIVATE,
    "executors.py::ExecutorTest::test_traceback": PRIVATE,
    "executors.py::ExecutorTest::test_python_finalization_error": "no thread is started",
    "executors.py::DeadlockTest::test_error_at_task_pickle": SUBMIT,
    "executors.py::DeadlockTest::test_shutdown_deadlock_pickle": SUBMIT,
    "executors.py::DeadlockTest::test_error_at_task_unpickle": ALONE,
    "executors.py::DeadlockTest::test_exit_at_task_unpickle": ALONE,
    "executors.py::DeadlockTest::test_*_during_result_unpickle_in_result_handler": ALONE,
    "caches.py::CachetoolsTest::test_*getsizeof*": SIZES,
    "caches.py::CachetoolsTest::test_defaults": SIZES,
    "caches.py::CachetoolsTest::test_*copy": HANDLES,
    "caches.py::CachetoolsTest::test_copy_attributes": HANDLES,
    "caches.py::CachetoolsTest::test_maxsize_infinite": "a cache without a bound has maxsize=None",
    "caches.py::CachetoolsTest::test_maxsize_zero": "what does not fit is dropped, not refused",
    "caches.py::CachetoolsTest::test_missing": "load= does what a subclass's __missing__ does",
    "memoize.py::LRUTest::test_common_signatures": "cache_info() says what it returns",
    "memoize.py::LRUTest::test_kwargs_order": "f(a=1, b=2) and f(b=2, a=1) are one call",
    "memoize.py::LRUTest::test_*copy": "functions are known by name, and a partial has none",
    "memoize.py::LRUTest::test_lru_cache_parameters": "no typed=: 1 and 1.0 always differ",
    "memoize.py::LRUTest::test_lru_cache_threaded2": "of threads that miss at once, one computes",
    "memoize.py::LRUTest::test_lru_cache_typed_is_not_recursive": BY_VALUE,
    "memoize.py::LRUTest::test_lru_hash_only_once": BY_VALUE,
    "memoize.py::LRUTest::test_lru_method": BY_VALUE,
    "memoize.py::LRUTest::test_lru_type_error": BY_VALUE,
    "memoize.py::LRUTest::test_need_for_rlock": BY_VALUE,
    "joblib.py::test_backend_context_manager*": PRIVATE,
    "joblib.py::test_backend_hinting_and_constraints[[]*": ALL,
    "joblib.py::test_error_capture*": PRIVATE,
    "joblib.py::test_initializer_not_reused*": "it runs once per executor and node",
    "joblib.py::test_nested_backend_in_sequential*": ALL,
    "joblib.py::test_nested_parallelism_limit*": PRIVATE,
    "joblib.py::test_parallel_pickling": "what an argument's __reduce__ raises is raised as it is",
    "joblib.py::test_parallel_with_interactively_defined_bound_method_loky": PRIVATE,
}
