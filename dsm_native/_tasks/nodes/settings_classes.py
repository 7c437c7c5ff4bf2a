"""The variables that the program's subclasses of pydantic's `BaseSettings` declare.

Such a class copies all variables, so no read of `os.environ` shows which of them it uses.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from dsm_native._base.installed import is_installed
from dsm_native._native import upstream


class Declared(NamedTuple):
    """The inputs of settings classes. The names are in lowercase."""

    names: frozenset[str]
    prefixes: tuple[str, ...]  # of the variables of nested fields
    uses_directory: bool  # whether a class reads a file by a relative path

    def includes(self, variable: bytes) -> bool:
        """Return whether a class may read this variable."""
        name = os.fsdecode(variable).lower()
        return name in self.names or name.startswith(self.prefixes)


def find_declared() -> Declared | None:
    """Return the inputs of the classes that exist now, or None if they have none."""
    base = getattr(upstream.find_imported("pydantic_settings"), "BaseSettings", None)
    names: set[str] = set()
    prefixes: list[str] = []
    files: list[Any] = []
    for kind in _list_own_subclasses(base) if base else ():
        config = kind.model_config
        prefix, own = config.get("env_prefix") or "", []
        for name, field in kind.model_fields.items():
            aliases = [*_list_aliases(field.validation_alias)]
            own += [one.lower() for one in (*aliases, *(prefix + one for one in (name, *aliases)))]
        names.update(own)
        if delimiter := config.get("env_nested_delimiter"):
            prefixes += [name + delimiter.lower() for name in own]
        file = config.get("env_file") or ()
        files += file if isinstance(file, list | tuple) else [file]
    paths = [os.fspath(one) for one in files if isinstance(one, str | os.PathLike)]
    uses_directory = any(not path.startswith(("/", "~")) for path in paths)
    return Declared(frozenset(names), tuple(prefixes), uses_directory) if names else None


def _list_own_subclasses(base: Any) -> Iterator[Any]:
    for kind in base.__subclasses__():
        path = getattr(sys.modules.get(kind.__module__), "__file__", None)
        if not is_installed(kind.__module__, path):
            yield kind
        yield from _list_own_subclasses(kind)


def _list_aliases(alias: Any) -> Iterator[str]:
    for choice in getattr(alias, "choices", [alias]):
        if isinstance(name := getattr(choice, "path", [choice])[0], str):
            yield name
