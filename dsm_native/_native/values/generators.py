"""Pickles the global generators of `random`, numpy and PyTorch by name, for the calls of workers.

An object may refer to one, as SciPy's distributions do. With a copy of its state, every worker and
every chunk would draw the same numbers.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MARKERS = (b"__randomstate_ctor", b"\x8c\x06Random")  # in a plain pickle, unless PyTorch is in use


def _list_generators() -> Iterator[tuple[Any, str]]:
    for module in ("random", "numpy.random"):
        function = getattr(sys.modules.get(module), "random", None)
        if (generator := getattr(function, "__self__", None)) is not None:
            yield generator, f"{module}:random.__self__"
    if (generator := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
        yield generator, "torch:default_generator"


def reduce_global_generator(value: Any) -> Any:
    """Return the reduction of a global generator, or None for any other value."""
    for generator, name in _list_generators():
        if value is generator:
            from pkgutil import resolve_name

            return resolve_name, (name,)
    return None


def generator_reducers() -> dict[type, Any]:
    """Return the entries for a pickler's dispatch table."""
    global _table, _module_count
    if _module_count != (count := len(sys.modules)):
        _table = {type(generator): _reduce for generator, _ in _list_generators()}
        _module_count = count
    return _table


def _reduce(generator: Any) -> Any:
    return reduce_global_generator(generator) or generator.__reduce_ex__(4)


_table: dict[type, Any] = {}
_module_count = 0  # when the table was built
