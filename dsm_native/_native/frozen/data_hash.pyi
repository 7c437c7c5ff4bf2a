from typing import Any, final

LIVE: Any
DEFINITION: Any

@final
class DataHash:
    def __init__(self, contents: Any, shared: dict[int, tuple[Any, int]]) -> None: ...
    @property
    def definitions(self) -> list[Any]: ...
    def hash(self, value: Any) -> int | None: ...
