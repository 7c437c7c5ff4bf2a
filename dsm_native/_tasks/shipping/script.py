"""Identifies the script behind `__main__`. On a node, that is the submitter's script."""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple


class Script(NamedTuple):
    """A process and its `__main__`."""

    name: str  # file or module; "" for notebooks, `python -c` and standard input
    process: int
    file: str | None


renewed = 0  # counts the definitions that this process has published to the nodes
_served: Script | None = None


def served() -> Script:
    """Return this process's script or, on a node, that of the current submitter."""
    if _served is not None:
        return _served
    main: Any = sys.modules["__main__"]
    spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    return Script(spec.name if spec else os.path.realpath(file) if file else "", os.getpid(), file)


def identify_served() -> tuple[Script | None, int]:
    """Return a value that changes when a node turns to another script or to newer definitions."""
    return _served, renewed


def serve(script: Script, changes: int) -> None:
    """On a node, switch to a submitter's script. `changes` is the submitter's `renewed`."""
    global _served, renewed
    _served, renewed = script, changes
    main = sys.modules["__main__"]
    if isinstance(main, MainModule):
        main.forget()
        vars(main).pop("__file__", None)
        if script.file is not None:
            main.__file__ = script.file


class MainModule(ModuleType):
    """A node's `__main__`. It starts empty, and `find(name)` loads the submitter's definitions."""

    def __init__(self, node: ModuleType, find: Callable[[str], Any]) -> None:
        super().__init__("__main__")
        special = {name: value for name, value in vars(node).items() if name.startswith("__")}
        self.__dict__.update(special, __node__=node, __find__=find)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        found = self.__find__(name)
        if isinstance(found, type):  # functions are not cached, because they can retain much data
            self.__dict__[name] = found
        return found

    def forget(self, *names: str) -> None:
        """Drop the cached definitions of these names, or all of them."""
        for name in names or list(self.__dict__):
            if not name.startswith("__"):
                self.__dict__.pop(name, None)

    def __repr__(self) -> str:
        return f"<module '__main__' of {served().name or 'an interactive session'}>"
