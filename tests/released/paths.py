"""The module paths at which the installed release defines its public and pickled names.

    paths.py > FILE     writes one `module:name` per line

Stored pickles contain these paths, so `_native/values/stored_names.py` must find each forever.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import dsm_native as dsm

PACKAGE = Path(dsm.__file__).parent
# The pickles of these modules and names are only sent between running processes.
TRANSIENT = re.compile(
    r"dsm_native\.(mp|scale|torch|(managed|_managers)\.owned)\b"
    r"|dsm_native\.(_tasks\.)?shipping\.(frames|unchanged)\b"
    r"|.*:(_start_preparation|_decode_call|_insert_inputs)$"
)


def is_stored(path: str) -> bool:
    return not TRANSIENT.match(path)


def path_of(thing: object) -> str:
    return f"{thing.__module__}:{thing.__qualname__}"


def public_objects() -> Iterator[object]:
    yield from (it for name in dsm.__all__ if not inspect.ismodule(it := getattr(dsm, name)))


def reconstructors() -> Iterator[object]:
    """Yield each callable of the package that a `__reduce__` method returns."""
    for file in sorted(PACKAGE.rglob("*.py")):
        source = file.read_text()
        parts = file.relative_to(PACKAGE.parent).with_suffix("").parts
        module = ".".join(parts).removesuffix(".__init__")
        if not is_stored(module) or "def __reduce" not in source:
            continue
        namespace = dict(vars(importlib.import_module(module)))
        for function in ast.walk(ast.parse(source)):
            name = function.name if isinstance(function, ast.FunctionDef) else ""
            if name in ("__reduce__", "__reduce_ex__", "_reduce_region"):
                for node in ast.walk(function):
                    if isinstance(node, ast.ImportFrom):
                        exec(ast.unparse(node), namespace)
                    elif isinstance(node, ast.Return) and isinstance(node.value, ast.Tuple):
                        callee = ast.unparse(node.value.elts[0])
                        if "self" not in callee:
                            yield eval(callee, namespace)
    importlib.import_module("dsm_native._managers.manager")  # a proxy's pickle names its class
    yield from importlib.import_module("dsm_native._managers.proxy").Proxy.__subclasses__()


def own_paths(things: Iterable[object]) -> set[str]:
    modules = ((it, getattr(it, "__module__", "") or "") for it in things)  # None for `__new__`
    return {path_of(it) for it, module in modules if module.startswith("dsm_native")}


if __name__ == "__main__":
    print(*sorted(own_paths(public_objects()) | own_paths(reconstructors())), sep="\n")
