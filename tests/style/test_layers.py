"""Includes and imports point only to lower layers."""

from __future__ import annotations

import ast
import re
import runpy
from graphlib import TopologicalSorter

from sources import ROOT, bindings, core, each, python, relative, text, without_comments

MAY_INCLUDE = {
    "base": {"base"},
    "os": {"os", "base"},
    "mem": {"mem", "base", "os"},
    "sync": {"sync", "base", "mem", "os"},
    "stripe": {"stripe", "base", "mem", "os"},
    "repair": {"repair", "stripe", "base", "mem", "os"},
    "object": {"object", "repair", "stripe", "base", "mem", "os"},
    "array": {"array", "base", "mem", "os"},
    "transaction": {"transaction", "object", "repair", "stripe", "base", "mem", "os"},
    "checkpoint": {
        "checkpoint",
        "cache",
        "object",
        "array",
        "repair",
        "stripe",
        "sync",
        "base",
        "mem",
        "os",
    },
    "cache": {"cache", "object", "repair", "stripe", "base", "mem", "os"},
    "channel": {"channel", "object", "stripe", "sync", "base", "mem", "os"},
    "proto": {"proto", "base"},
    "testing": {"testing", "proto", "base"},
    "replica": {"replica", "object", "stripe", "sync", "base", "mem", "os"},
    "consensus": {
        "consensus",
        "replica",
        "object",
        "stripe",
        "sync",
        "proto",
        "base",
        "mem",
        "os",
    },
}
MAY_INCLUDE["node"] = {"node", *MAY_INCLUDE} - {"testing"}
# Freestanding headers, and what every hosted C11 offers without asking the kernel for anything.
C_HEADERS = {
    "assert.h", "float.h", "inttypes.h", "limits.h", "math.h", "stdalign.h", "stdarg.h",
    "stdatomic.h", "stdbool.h", "stddef.h", "stdint.h", "stdio.h", "stdlib.h", "stdnoreturn.h",
    "string.h", "immintrin.h", "x86intrin.h", "arm_neon.h", "arm_acle.h", "nmmintrin.h",
}  # fmt: skip
PURE_HEADERS = C_HEADERS - {"stdio.h", "stdlib.h", "stdatomic.h"}
# The packages and modules of dsm_native, low to high. Each imports only earlier ones.
PYTHON_ORDER = [
    "_checkout", "_stored", "exceptions", "_native", "_base", "testing", "_values", "_store",
    "_tasks", "stores", "_etcd", "prometheus", "_cluster", "node", "resident_main",
    "_guard_actions", "_managers", "mp", "scale", "joblib_backend", "django", "cachelib", "flask",
    "dogpile", "limits", "channels", "socketio", "torch", "_tools", "__main__", "__init__",
]  # fmt: skip


def includes(path):
    return re.findall(r'^\s*#\s*include\s+([<"])([^>"]+)[>"]', text(path), flags=re.M)


@each(core())
def test_a_layer_includes_only_lower_ones(path):
    layer = path.parent.name
    assert layer in MAY_INCLUDE, f"csrc/{layer} is no layer"
    for bracket, header in includes(path):
        if bracket == '"':
            target = (path.parent / header).resolve()
            assert target.exists(), f"{header} does not exist"
            assert target.parent.name in MAY_INCLUDE[layer], f"{layer} includes {header}"
        elif layer != "os":
            assert header in C_HEADERS, f"<{header}> is for csrc/os alone"


@each([path for path in core() if path.parent.name in ("proto", "testing")])
def test_protocols_are_pure(path):
    for bracket, header in includes(path):
        assert bracket == '"' or header in PURE_HEADERS, f"<{header}> lets the world in"
    calls = r"\b(?:malloc|calloc|realloc|free|time|clock|rand|random|printf|fopen|dsm_os_\w+)\s*\("
    assert not re.search(calls, without_comments(path))


@each(core())
def test_raw_atomics_are_in_one_header(path):
    if relative(path) != "csrc/base/atomic.h":
        assert ("<", "stdatomic.h") not in includes(path)


@each(bindings())
def test_bindings_import_only_lower_layers(path):
    for line in text(path).splitlines():
        match = re.match(r"\s*(?:from|import|cimport)\s+(dsm_native[\w.]*)(.*)", line)
        if match:
            module, rest = match.groups()
            below = module.startswith("dsm_native._native") or module == "dsm_native.exceptions"
            assert below or (module == "dsm_native" and rest.strip() == "import exceptions"), line


@each([path for path in [*bindings(), *python()] if "/_native/" in relative(path)])
def test_the_bindings_call_upward_only_through_hooks(path):
    assert not re.search(r"""import_module\(\s*f?["'](?:dsm_native|\.)""", text(path))


def test_python_imports_run_one_way():
    """Also those inside functions, which are there only to start fast."""
    modules = {module_of(path): imported(path) for path in python() if path.name != "setup.py"}
    upwards = [
        f"{module} imports {other}"
        for module, others in modules.items()
        for other in others
        if package_of(other) != package_of(module) and floor(other) >= floor(module)
    ]
    assert not upwards, "\n".join(upwards)
    TopologicalSorter(modules).prepare()  # CycleError names the modules of a circle


def test_type_only_imports_do_not_point_upward():
    upwards = [
        f"{module} imports {node.module}"
        for path in python()
        if (module := module_of(path)).startswith("dsm_native.")
        for node in ast.walk(ast.parse(text(path)))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("dsm_native.")
        if floor(node.module) > floor(module)
    ]
    assert not upwards, "\n".join(upwards)


def module_of(path):
    return relative(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def package_of(module):
    return (module.split(".") + ["__init__"])[1]


def floor(module):
    assert package_of(module) in PYTHON_ORDER, f"where does {module} stand? say so in this test"
    return PYTHON_ORDER.index(package_of(module))


def imported(path):
    """Our modules that a module needs when it runs."""
    names = set()
    for node in imports_at_run_time(ast.parse(text(path))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif node.module:
            whole = [f"{node.module}.{alias.name}" for alias in node.names]
            names |= {name if is_module(name) else node.module for name in whole}
    return {name for name in names if name.startswith("dsm_native.")}


def is_module(name):
    path = ROOT / name.replace(".", "/")
    return path.with_suffix(".py").exists() or path.is_dir()


def imports_at_run_time(tree):
    """All import statements but those under `if TYPE_CHECKING:`."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            continue
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield node
        yield from imports_at_run_time(node)


def test_checking_histories_needs_no_extension():
    judges = {"history", "linearizability", "recorder", "register", "shrink", "verdict"}
    for path in python():
        if "/testing/" in relative(path) and path.stem in judges:
            plain_python = r"dsm_native\._native(\.parsing| import steady_time)"
            source = re.sub(plain_python, "", text(path))
            assert "dsm_native._native" not in source, relative(path)
            judges.remove(path.stem)
    assert not judges


def test_importing_the_translator_builds_nothing():
    """From Python 3.14 on, the processes in which Cython works import it."""
    assert "translate" in runpy.run_path(str(ROOT / "scripts/translate.py"))
