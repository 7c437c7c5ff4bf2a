"""The module paths at which the installed release defines its public and pickled names.

    paths.py > FILE     writes one `module:name` per line

Programs import from these paths and pickles contain them, so each must resolve forever.
"""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterable, Iterator
from pathlib import Path

import dsm_native as dsm

PACKAGE = Path(dsm.__file__).parent
# Their pickles are only sent between the processes of one running cluster.
TRANSIENT = {"parcels", "payloads"}


def path_of(thing: object) -> str:
    return f"{thing.__module__}:{thing.__qualname__}"


def public_objects() -> Iterator[object]:
    yield from (it for name in dsm.__all__ if not inspect.ismodule(it := getattr(dsm, name)))


def reconstructors() -> Iterator[object]:
    """Yield each callable of the package that a `__reduce__` method returns."""
    for file in sorted(PACKAGE.rglob("*.py")):
        source = file.read_text()
        if file.stem in TRANSIENT or "def __reduce" not in source:
            continue
        if file.parent.name == "torch":  # which may be absent, so test_loader.py checks that path
            continue
        parts = file.relative_to(PACKAGE.parent).with_suffix("").parts
        namespace = dict(vars(importlib.import_module(".".join(parts).removesuffix(".__init__"))))
        for function in ast.walk(ast.parse(source)):
            name = function.name if isinstance(function, ast.FunctionDef) else ""
            if name in ("__reduce__", "__reduce_ex__", "region_again"):
                for node in ast.walk(function):
                    if isinstance(node, ast.ImportFrom):
                        exec(ast.unparse(node), namespace)
                    elif isinstance(node, ast.Return) and isinstance(node.value, ast.Tuple):
                        callee = ast.unparse(node.value.elts[0])
                        if "self" not in callee:
                            yield eval(callee, namespace)
    if (PACKAGE / "managed").exists():  # a proxy's pickle names its class as an argument
        importlib.import_module(dsm.Manager.__init__.__module__)
        yield from importlib.import_module("dsm_native.managed.proxy").Proxy.__subclasses__()


def own_paths(things: Iterable[object]) -> set[str]:
    return {path_of(it) for it in things if getattr(it, "__module__", "").startswith("dsm_native")}


if __name__ == "__main__":
    print(*sorted(own_paths(public_objects()) | own_paths(reconstructors())), sep="\n")
