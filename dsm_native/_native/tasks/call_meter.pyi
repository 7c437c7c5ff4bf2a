from collections.abc import Callable
from typing import Any, Self, final

RECORD_FORMAT: str

@final
class Metered:
    def __new__(cls, memory: memoryview, function: Callable[..., Any], name: bytes) -> Self: ...
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any: ...
