"""Every public method has a row in `benches/calls/rows.py`, or a reason why it needs none.

The public classes are those of `dsm_native.__all__` and docs/api.md, and the managed proxies.
"""

import ast
import fnmatch
import importlib
import inspect
import pkgutil
import re
import sys

import pytest
from sources import ROOT, found, text

import dsm_native as dsm
from dsm_native._managers.proxy import Proxy

sys.path.append(str(ROOT))

from benches.calls import rows  # noqa: E402
from benches.calls.subjects import Subjects  # noqa: E402
from benches.calls.timing import compile_loop  # noqa: E402

SUBSCRIPTS = {ast.Load: "__getitem__", ast.Store: "__setitem__", ast.Del: "__delitem__"}
BUILT_INS = {"len": "__len__", "list": "__iter__"}
SPECIAL = {*SUBSCRIPTS.values(), *BUILT_INS.values()}
SPECIAL |= {"__contains__", "__enter__", "__aenter__", "__call__"}
HELP = """no benchmark covers these public methods: {names}
For each, add one line to benches/calls/rows.py:
- If a program may call it in a loop, a statement in CALLS, such as "cache.touch('a', 600)",
  or in ROUND_TRIPS if it waits for another process. A new object is one line in subjects.py.
- Otherwise a reason in REASONS, such as "{first}": ONCE,"""


def name_of(kind):
    """Return the name of a class in REASONS. These two packages get a prefix."""
    package = f"{kind.__module__}.".split(".")[1]
    return f"{package}.{kind.__name__}" if package in ("prometheus", "testing") else kind.__name__


def public_classes():
    pages = "".join(map(text, found("docs/api.md")))
    documented = map(pkgutil.resolve_name, re.findall(r"autoclass:: ([\w.]+)", pages))
    importlib.import_module("dsm_native._managers.manager")  # defines the proxies
    candidates = [*(getattr(dsm, name) for name in dsm.__all__), *documented]
    # benches/sync/mp_manager.py measures the proxies of `mp.Manager`.
    proxies = [kind for kind in Proxy.__subclasses__() if ".owned." not in kind.__module__]
    return {
        kind
        for kind in [*candidates, *proxies]
        if inspect.isclass(kind)
        and kind.__module__.startswith("dsm_native")
        and not issubclass(kind, BaseException)
    }


def is_function(member):
    return callable(member) and not inspect.isclass(member)


def public_methods():
    exported = [*dsm.__all__, "open"]
    names = {f"dsm.{name}" for name in exported if is_function(getattr(dsm, name))}
    for kind in public_classes():
        for base in kind.__mro__:
            names |= {
                f"{name_of(kind)}.{name}"
                for name in (vars(base) if base.__module__ != "builtins" else ())
                if (name in SPECIAL or name[0] != "_") and is_function(getattr(kind, name, None))
            }
    return names


def calls_in(statement):
    """Yield the receiver's expression and the method's name for each call in a statement."""
    for node in ast.walk(ast.parse(statement)):
        match node:
            case ast.Call(func=ast.Attribute(value=receiver, attr=method)):
                yield receiver, method
            case ast.Call(func=ast.Name(id=name), args=[receiver]) if name in BUILT_INS:
                yield receiver, BUILT_INS[name]
            case ast.Call(func=receiver):
                yield receiver, "__call__"
            case ast.Subscript(value=receiver, ctx=context):
                yield receiver, SUBSCRIPTS[type(context)]
            case ast.AugAssign(target=ast.Subscript(value=receiver)):
                yield receiver, "__getitem__"
            case ast.Compare(ops=[ast.In()], comparators=[receiver]):
                yield receiver, "__contains__"
            case ast.With(items=[item]) | ast.AsyncWith(items=[item]):
                receiver = item.optional_vars or item.context_expr
                method = "__enter__" if isinstance(node, ast.With) else "__aenter__"
                yield getattr(receiver, "target", receiver), method


@pytest.fixture(scope="module")
def covered():
    """Run each row twice, and return the methods that it calls on its variables and subjects."""
    classes, methods = public_classes(), set()
    with Subjects() as subjects:
        for statement in [*rows.CALLS, *rows.ROUND_TRIPS]:
            variables = compile_loop(statement, subjects)(2)
            objects = {**subjects, **variables}
            for receiver, method in calls_in(statement):
                subject = objects.get(getattr(receiver, "id", None))
                owners = [name_of(kind) for kind in type(subject).__mro__ if kind in classes]
                if owners or subject is dsm:
                    methods.add(f"{owners[0] if owners else 'dsm'}.{method}")
    return methods


def excused(methods):
    """Return the methods that each pattern in REASONS matches."""
    patterns = " ".join(rows.REASONS).split()
    return {pattern: fnmatch.filter(methods, pattern) for pattern in patterns}


def test_every_public_method_has_a_row_or_a_reason(covered):
    methods = public_methods()
    assert {"Cache.touch", "DictProxy.__setitem__", "dsm.open"} <= methods & covered
    missing = sorted(methods.difference(covered, *excused(methods).values()))
    if missing:
        pytest.fail(HELP.format(names=" ".join(missing), first=missing[0]), pytrace=False)


def test_every_reason_names_a_public_method():
    assert [pattern for pattern, names in excused(public_methods()).items() if not names] == []


def test_no_row_is_listed_twice():
    statements = [row.statement for row in rows.ROWS]
    assert sorted(statements) == sorted(set(statements))
