from collections.abc import Callable, Iterable
from typing import Any, Self, TypeAlias, final

_RuleFor: TypeAlias = Callable[[type], bool | Callable[[Any], Iterable[Any]]]

@final
class Search:
    def __new__(cls, values: list[Any], rule_for: _RuleFor) -> Self: ...

def have_in_common(
    rule_for: _RuleFor, matters: Callable[[Any], bool], values: list[Any]
) -> bool: ...
def read_recording(
    items: Iterable[Any], record: Callable[[Any], bytes | None]
) -> tuple[list[Any], dict[int, bytes]]: ...
def find_within(rule_for: _RuleFor, value: object, kind: type | tuple[type, ...]) -> list[Any]: ...
def select_instances(values: list[Any], kinds: tuple[type, ...]) -> list[Any]: ...
