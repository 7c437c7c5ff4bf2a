from collections.abc import Callable, Sequence
from typing import Any

def dumps(value: object) -> bytes | None: ...
def loads(data: bytes, find_class: Callable[[str, str], object] | None = None) -> object: ...
def dump_with_buffers(value: object, buffers: list[Any]) -> bytes | None: ...
def dump_message(
    value: object,
    reducers: dict[type, Any],
    protocol: int,
    buffers: list[Any],
    buffer_bytes_min: int,
) -> bytes | None: ...
def dump_with_offsets(
    value: object,
    reducers: dict[type, Any],
    protocol: int,
    buffers: list[Any],
    buffer_bytes_min: int,
) -> tuple[bytes | None, int]: ...
def load_with_buffers(stream: Any, buffers: Sequence[Any] | None) -> Any: ...
def dump_indexed(
    value: object,
    classes: list[type | None],
    can_grow: bool,
    reducers: dict[type, Any] | None = None,
    check_array: Callable[[Any], bool] | None = None,
) -> bytes | None: ...
def dump_collecting(
    value: object,
    reducers: dict[type, Any] | None,
    buffer_bytes_min: int,
    table: Sequence[Any] = (),
) -> tuple[bytes | None, list[type], list[type], list[Any], list[Any]]: ...
def dump_call(
    function: Callable[..., Any], arguments: tuple[bytes, ...], buffer_count: int = 0
) -> bytes: ...
def load_indexed(
    data: bytes, classes: list[object], buffers: Sequence[Any] | None = None
) -> object: ...
