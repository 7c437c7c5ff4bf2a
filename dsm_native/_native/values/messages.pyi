from collections.abc import Callable, Sequence
from typing import Any

def dumps(
    value: object,
    override: Callable[[Any], Any] | None = None,
    is_result: bool = False,
    check_buffer: Callable[[Any], bool] | None = None,
    lent: list[Any] | None = None,
) -> bytes | list[Any]: ...
def loads(stream: bytes | bytearray | memoryview, buffers: Sequence[Any] | None = None) -> Any: ...
def find_buffer(index: int, is_read_only: bool) -> Any: ...
