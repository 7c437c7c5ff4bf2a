"""Lists the public Python callables on which `typing.get_type_hints` or `inspect.getsource` fails.

Documentation tools, validators and dependency injectors call both. Run this in a new process,
because the result can depend on which modules are already imported.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import pkgutil
import re
import sys
import typing
from collections.abc import Iterator
from pathlib import Path

import surface

import dsm_native as dsm

REFERENCE = Path(__file__).parents[2] / "docs/api"
HEAP_TYPE = 1 << 9  # set in every class that a `class` statement creates
MODULES = [*(f"dsm_native{suffix}" for suffix in surface.MODULES), "dsm_native.flask",
           "dsm_native.limits"]  # fmt: skip


def is_ours(thing: object) -> bool:
    return str(getattr(thing, "__module__", "")).partition(".")[0] == "dsm_native"


def is_compiled(thing: object) -> bool:
    if inspect.isclass(thing):
        return not thing.__flags__ & HEAP_TYPE or inspect.getfile(thing).endswith(".so")
    return not inspect.isfunction(inspect.unwrap(thing))


def is_generated(thing: object) -> bool:
    """Return whether `dataclasses` or `namedtuple` wrote the function, which then has no source."""
    return inspect.isfunction(thing) and inspect.unwrap(thing).__code__.co_filename[0] == "<"


def roots() -> Iterator[object]:
    """Yield the names of the public modules and of the reference."""
    for module in map(importlib.import_module, MODULES):
        names = {*getattr(module, "__all__", ()), *dir(module)}
        for thing in (getattr(module, name) for name in sorted(names) if name[0] != "_"):
            if hasattr(module, "__all__") or getattr(thing, "__module__", "") == module.__name__:
                yield thing
    for page in sorted(REFERENCE.glob("*.md")):
        for path in re.findall(r"^\.\. auto\w+:: (dsm_native[\w.]*)", page.read_text(), re.M):
            yield pkgutil.resolve_name(path)
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        yield from map(type, surface.samples(cluster).values())


def members(kind: type) -> Iterator[object]:
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if name[0] == "_" and not name.endswith("__"):
                continue
            if isinstance(member, property):
                yield from (member.fget, member.fset)
            elif isinstance(member, functools.cached_property):
                yield member.func
            else:
                yield getattr(member, "__func__", member)


def classes_in(hint: object) -> Iterator[type]:
    if inspect.isclass(hint):
        yield hint
    for part in (typing.get_origin(hint), *typing.get_args(hint)):
        if part is not None:
            yield from classes_in(part)


def check() -> tuple[int, list[str]]:
    """Return the number of callables and the failures. Classes that calls return count too."""
    pending, seen, failures = list(roots()), set(), []
    while pending:
        thing = pending.pop()
        if not (inspect.isclass(thing) or inspect.isroutine(thing)) or not is_ours(thing):
            continue
        if thing in seen:
            continue
        seen.add(thing)
        if inspect.isclass(thing):
            pending += members(thing)
        if is_compiled(thing):
            continue
        label = f"{thing.__module__}:{thing.__qualname__}"
        try:
            pending += classes_in(typing.get_type_hints(thing).get("return"))
        except Exception as error:
            failures.append(f"get_type_hints({label}): {error!r}")
        try:
            if not is_generated(thing):
                source = inspect.getsource(thing)
                if inspect.isclass(thing) and f"class {thing.__name__}" not in source:
                    failures.append(f"getsource({label}): another object's source")
        except Exception as error:
            failures.append(f"getsource({label}): {error!r}")
    return len(seen), sorted(failures)


if __name__ == "__main__":
    count, failures = check()
    print(*failures, f"{count} callables, {len(failures)} failures", sep="\n")
    sys.exit(bool(failures))
