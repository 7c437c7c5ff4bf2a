from typing import Any

class SiblingList(list[tuple[int, Any]]):
    clocks: dict[int, bytes]

def without_stamp(codec: int, data: bytes) -> tuple[int, bytes, int] | None: ...
def copy_as_stored(value: Any, allow_pickle: bool) -> Any: ...
