from collections.abc import Callable, Iterable, Sequence
from typing import Any, final

@final
class Watch:
    def add(
        self,
        values: Iterable[Any],
        inspect: Callable[[Any], Sequence[Any] | None],
        seen: dict[int, Any],
    ) -> bool: ...
    def look_up(self, function: Callable[..., Any], *arguments: Any) -> Any: ...
    def has_any(self, values: list[Any]) -> bool: ...
    def is_unchanged(self) -> bool: ...
