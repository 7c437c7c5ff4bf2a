from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Self, final

from typing_extensions import disjoint_base

from dsm_native._native.tasks.spool import Spool

CALL: int
MAP: int
STARMAP: int
EACH: int

@disjoint_base
class Job: ...

@disjoint_base
class CallJob(Job):
    def __init__(
        self,
        pool: object,
        function: Any,
        args: Any,
        kwargs: Any,
        callback: Any,
        error_callback: Any,
    ) -> None: ...
    def ready(self) -> bool: ...
    def wait(self, timeout: float | None = None) -> None: ...
    def get(self, timeout: float | None = None) -> Any: ...

@disjoint_base
class MapJob(CallJob):
    def __init__(
        self,
        pool: object,
        mode: int,
        function: Any,
        items: Any,
        chunksize: int,
        callback: Any,
        error_callback: Any,
    ) -> None: ...

@disjoint_base
class StreamJob(Job):
    def __init__(
        self, pool: object, function: Any, items: Any, chunksize: int, is_ordered: bool
    ) -> None: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> Any: ...
    def next(self, timeout: float | None = None) -> Any: ...

@disjoint_base
class FutureJob(Job):
    def __init__(
        self, future: Future[Any], mode: int, function: Any, args: Any, kwargs: Any
    ) -> None: ...
    @property
    def future(self) -> Future[Any]: ...

@disjoint_base
class QueueEnd:
    @property
    def size(self) -> int: ...

@final
class OwnerEnd(QueueEnd):
    has_greenlets: bool
    def __init__(
        self,
        descriptor: int,
        workers: int,
        slots: int,
        result_spools: list[Spool],
        dumps: Callable[[Any], Any],
        errors: object,
        retries: int,
    ) -> None: ...
    @property
    def jobs(self) -> dict[int, Any]: ...
    @property
    def submitted(self) -> int: ...
    def check_process(self) -> int: ...
    def submit(self, job: Job) -> bool: ...
    def feed(self) -> None: ...
    def collect(self) -> None: ...
    def release_roles(self) -> None: ...
    def is_ready(self, worker: int) -> bool: ...
    def is_busy(self, worker: int) -> bool: ...
    def expire(self, worker: int, timeout: float) -> float: ...
    def recover(self, worker: int, error: bytes) -> None: ...
    def fail_jobs(self, error: BaseException) -> None: ...
    def close(self) -> None: ...
    def stop(self) -> None: ...

@final
class WorkerEnd(QueueEnd):
    def __init__(
        self,
        descriptor: int,
        workers: int,
        slots: int,
        worker: int,
        result_spool: Spool,
        errors: object,
        wrap: Callable[[WorkerEnd, Any], Any] | None,
    ) -> None: ...
    def start_clock(self) -> None: ...
    def serve(self, limit: int | None) -> None: ...

def decode(message: bytes | list[Any]) -> Any: ...
