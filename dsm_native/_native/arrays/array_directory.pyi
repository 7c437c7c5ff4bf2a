from collections.abc import Callable
from typing import Any

from dsm_native._native.arrays.array import ArrayMap
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Duration

def find_array(handle: Handle, name: str, timeout: float | None = None) -> ArrayMap | None: ...
def array_is_lost(handle: Handle, name: str) -> bool: ...
def give_up_array(handle: Handle, name: str) -> bool: ...
def create_array(
    handle: Handle, name: str, asked: dict[str, Any], timeout: float | None = None
) -> ArrayMap | None: ...
def replace_array(
    old: ArrayMap,
    asked: dict[str, Any] | None,
    fill: Callable[[ArrayMap], None] | None,
    timeout: Duration | None = None,
) -> Any: ...
def array_names(handle: Handle) -> list[str]: ...
