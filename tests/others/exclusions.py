"""The third-party tests that dsm_native cannot pass, each with the reason that it is acceptable.

A key is a pattern of the file (without "suite_"), class and test. Excluded tests still run. One
that passes fails the run, and must be removed from this list.
"""

PRIVATE = "the test reads private fields of the original class"
NAMES = "our repr shows the object's name, not its address"
OWNERS = "only the holding process can release a lock, so that the lock is freed when it dies"
WORKERS = "the workers are the cluster's nodes, so an executor neither counts nor starts them"
SUBMIT = "an unpicklable argument raises in submit(), not in result()"
ALONE = "the error fails only its own task, whereas it breaks the standard executor"
HANDLES = "a copy of a handle refers to the same cache"
SIZES = "a value counts as one entry or as its bytes, so there is no getsizeof"
BY_VALUE = "arguments are compared by pickle, not by hash, so that all processes agree"

EXCLUDED = {
    "locks.py::LockTest::test_at_fork_reinit": PRIVATE,
    "locks.py::EventTest::test_at_fork_reinit": PRIVATE,
    "locks.py::Condition*RLockTest::test__is_owned": PRIVATE,
    "locks.py::*RLockTest::test_recursion_count": PRIVATE,
    "locks.py::*RLockTest::test_release_save_unacquired": PRIVATE,
    "locks.py::*::test_repr": NAMES,
    "locks.py::*::test_locked_repr": NAMES,
    "locks.py::ConditionTest::test_acquire": "a shared condition needs a shared lock",
    "queues.py::QueueTest::test_shrinking_queue": "a queue's maxsize is fixed at its creation",
    "queues.py::*::test_references": "a class needs an importable name to be sent",
    "managers.py::ContainersTest::test_dict_iter": "a concurrent change never ends an iteration",
    "managers.py::ManagedPoolTest::test_make_pool": "errors are not wrapped in RemoteError",
    "managers.py::PoolTest::test_make_pool": PRIVATE,
    "managers.py::PoolTest::test_resource_warning": PRIVATE,
    "managers.py::PoolTest::test_traceback": "the remote traceback has our own class",
    "managers.py::Pool*::test_unpickleable_result": "a lambda is a valid result",
    "managers.py::PoolLifetimeTest::test_pool_worker_lifetime": PRIVATE,
    "managers.py::TypesTest::test_lock": OWNERS,
    "managers.py::TypesTest::test_bounded_semaphore": "an exiting process releases its permits",
    "executors.py::ExecutorTest::test_idle_process_reuse_*": WORKERS,
    "executors.py::ExecutorTest::test_killed_child": PRIVATE,
    "executors.py::ExecutorTest::test_max_tasks_per_child*": WORKERS,
    "executors.py::ExecutorTest::test_max_workers_*": WORKERS,
    "executors.py::ExecutorTest::test_traceback": PRIVATE,
    "executors.py::ExecutorTest::test_python_finalization_error": "no thread is started",
    "executors.py::DeadlockTest::test_error_at_task_pickle": SUBMIT,
    "executors.py::DeadlockTest::test_shutdown_deadlock_pickle": SUBMIT,
    "executors.py::DeadlockTest::test_error_at_task_unpickle": ALONE,
    "executors.py::DeadlockTest::test_exit_at_task_unpickle": ALONE,
    "executors.py::DeadlockTest::test_*_during_result_unpickle_in_result_handler": ALONE,
    "mp_queues.py::*::test_queue_feeder_*": "put() raises for an item that cannot be pickled",
    "mp.py::*::test_pool_worker_lifetime": PRIVATE,
    "mp.py::*::test_del_shutdown": PRIVATE,
    "mp.py::*::test_shutdown_no_wait": PRIVATE,
    "mp.py::*::test_shutdown_deadlock_pickle": PRIVATE,
    "mp.py::*::test_kill_workers": PRIVATE,
    "mp.py::*::test_terminate_workers": PRIVATE,
    "mp.py::*::test_broken_process_pool_traceback": "futures share one error, as in Python 3.11",
    "mp.py::*::test_dict_iter": "a concurrent change never ends an iteration",
    "caches.py::CachetoolsTest::test_*getsizeof*": SIZES,
    "caches.py::CachetoolsTest::test_defaults": SIZES,
    "caches.py::CachetoolsTest::test_*copy": HANDLES,
    "caches.py::CachetoolsTest::test_copy_attributes": HANDLES,
    "caches.py::CachetoolsTest::test_maxsize_infinite": "a cache without a bound has maxsize=None",
    "caches.py::CachetoolsTest::test_maxsize_zero": "an oversized value is dropped silently",
    "caches.py::CachetoolsTest::test_missing": "load= replaces a subclass's __missing__",
    "memoize.py::LRUTest::test_common_signatures": "cache_info() has a return annotation",
    "memoize.py::LRUTest::test_kwargs_order": "f(a=1, b=2) and f(b=2, a=1) are one call",
    "memoize.py::LRUTest::test_*copy": "a function needs a name, and a partial has none",
    "memoize.py::LRUTest::test_lru_cache_parameters": "no typed=: 1 and 1.0 always differ",
    "memoize.py::LRUTest::test_lru_cache_threaded2": "concurrent misses compute only once",
    "memoize.py::LRUTest::test_lru_cache_typed_is_not_recursive": BY_VALUE,
    "memoize.py::LRUTest::test_lru_hash_only_once": BY_VALUE,
    "memoize.py::LRUTest::test_lru_method": BY_VALUE,
    "memoize.py::LRUTest::test_lru_type_error": BY_VALUE,
    "memoize.py::LRUTest::test_lru_with_types": "f(3) and f(x=3) are one call",
    "memoize.py::LRUTest::test_need_for_rlock": BY_VALUE,
    "channels.py::test_layer?test_expiry_unread?": "a receive cleans only its own channel",
    "joblib.py::test_backend_context_manager*": PRIVATE,
    "joblib.py::test_backend_hinting_and_constraints[[]*": PRIVATE,
    "joblib.py::test_error_capture*": PRIVATE,
    "joblib.py::test_initializer_not_reused*": "an initializer runs once per executor and node",
    "joblib.py::test_nested_parallelism_limit*": PRIVATE,
    "joblib.py::test_parallel_pickling": "an error from __reduce__ is not wrapped",
    "joblib.py::test_parallel_with_interactively_defined_bound_method_loky": PRIVATE,
}
