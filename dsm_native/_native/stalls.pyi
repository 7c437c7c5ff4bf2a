from collections.abc import Callable, Hashable
from typing import Any, NoReturn, TypeVar

from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import LockTimeoutError

_Result = TypeVar("_Result")
stalled_lines: dict[Any, Any]

class StalledError(LockTimeoutError):
    handle: Any

def call_step(line: Hashable, step: Callable[..., _Result], /, *arguments: Any) -> _Result: ...
def is_in_step() -> bool: ...
def is_still_stalled() -> bool: ...
def must_stall(handle: Handle) -> bool: ...
def raise_stall(handle: Handle, cause: Exception) -> NoReturn: ...
