"""The names of `typing` for modules that every `import dsm_native` loads.

Importing `typing` costs more than opening a cluster. Type checkers see its real definitions here.
At run time the types are `object`, so annotations can still be evaluated. Modules that are imported
on first use take these names from `typing`.

`defer_imports` lets `typing.get_type_hints` resolve names that only type checkers import.
"""

__all__ = [
    "TYPE_CHECKING",
    "Any",
    "Generic",
    "Self",
    "SupportsIndex",
    "TypeAlias",
    "TypeVar",
    "cast",
    "defer_imports",
    "overload",
]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Generic, Self, SupportsIndex, TypeAlias, TypeVar, cast, overload
else:
    Any = Self = SupportsIndex = TypeAlias = object

    class Generic:
        __class_getitem__ = classmethod(type(list[int]))

    def TypeVar(name, *, bound=object):  # noqa: N802
        return bound

    def cast(kind, value):
        return value

    def overload(function):
        return function


class Deferred(str):
    """An expression that imports an object.

    `typing` evaluates a string wherever it finds one in a hint. The operators cover the hints that
    use the name before `typing` sees it: `Array | None`, `Queue[int]` and `np.ndarray`.
    """

    def __or__(self, other: Any) -> Any:
        return eval(self) | other

    def __ror__(self, other: Any) -> Any:
        return other | eval(self)

    def __getitem__(self, parameters: Any) -> Any:
        if isinstance(parameters, int | slice):  # `typing` checks the first character
            return super().__getitem__(parameters)
        return eval(self)[parameters]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(eval(self), name)


def defer_imports(namespace: dict[str, Any], names: str) -> None:
    """Bind placeholders that run a module's `if TYPE_CHECKING:` imports when a hint is evaluated.

    Call it in the `else:` branch, with the space-separated names that public annotations use.
    """
    for name in names.split():
        arguments = namespace["__name__"], name
        namespace[name] = Deferred(f"__import__('dsm_native')._typing.run_import{arguments}")


def run_import(module: str, name: str) -> Any:
    """Return the object that an import statement in the module's source binds to `name`."""
    import ast
    import inspect
    import sys

    if name == "ClusterLike":  # the protocol exists only for type checkers
        return sys.modules["dsm_native"].Cluster
    for block in ast.parse(inspect.getsource(sys.modules[module])).body:
        for line in block.body if isinstance(block, ast.If) else ():
            if isinstance(line, ast.Import | ast.ImportFrom) and any(
                (alias.asname or alias.name) == name for alias in line.names
            ):
                imported: dict[str, Any] = {}
                exec(ast.unparse(line), imported)
                return imported[name]
    raise NameError(f"{module} defers the import of {name!r}, but has no such import")
