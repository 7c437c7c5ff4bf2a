"""The names of `typing` for modules that every `import dsm_native` loads.

Importing `typing` costs more than opening a cluster. Type checkers see its real definitions here.
At run time the types are `object`, so annotations can still be evaluated. Modules that are imported
on first use take these names from `typing`.
"""

__all__ = [
    "TYPE_CHECKING",
    "Any",
    "Self",
    "SupportsIndex",
    "TypeAlias",
    "TypeVar",
    "cast",
    "overload",
]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Self, SupportsIndex, TypeAlias, TypeVar, cast, overload
else:
    Any = Self = SupportsIndex = TypeAlias = object

    def TypeVar(name, *, bound=object):  # noqa: N802
        return bound

    def cast(kind, value):
        return value

    def overload(function):
        return function
