"""Explains the absence of the standard classes' private members.

Descriptors do this because a `__getattr__` would slow down the access to every other attribute.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class _AbsentMember:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, kind: type) -> Any:
        if instance is None:
            return self
        raise AttributeError(
            f"{kind.__name__!r} object has no attribute {self._name!r}: this private member of the "
            "standard library is absent from dsm_native.mp; use the public methods, such as the "
            "pool's report(), or the standard class"
        )


def declare_absent(*kinds: type, extra: tuple[str, ...] = ()) -> None:
    """Cover the private names that only the constructors of the classes' standard bases use.

    `extra` lists names that other methods set. A subclass can still assign all of them.
    """
    for kind in kinds:
        own_names, *inherited = map(_list_constructor_names, kind.__mro__)
        for name in set(extra).union(*inherited) - own_names:
            if name.startswith("_") and not hasattr(kind, name):
                setattr(kind, name, _AbsentMember(name))


def _list_constructor_names(kind: type) -> set[str]:
    code = getattr(vars(kind).get("__init__"), "__code__", None)
    return set(code.co_names if code else ())
