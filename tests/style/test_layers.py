"""Includes and imports point only to lower layers."""

from __future__ import annotations

import ast
import re
import runpy
from graphlib import TopologicalSorter

import pytest
from sources import ROOT, bindings, core, each, found, python, relative, text, without_comments
from test_public_modules import list_public

import dsm_native as dsm

MAY_INCLUDE = {
    "base": {"base"},
    "os": {"os", "base"},
    "mem": {"mem", "base", "os"},
    "sync": {"sync", "base", "mem", "os"},
    "stripe": {"stripe", "base", "mem", "os"},
    "repair": {"repair", "stripe", "base", "mem", "os"},
    "object": {"object", "repair", "stripe", "base", "mem", "os"},
    "hashtable": {"hashtable", "base", "os"},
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
    "dogpile", "limits", "channels", "socketio", "torch", "__init__", "_tools", "cli", "__main__",
]  # fmt: skip
# The parts of the larger folders, low to high. "*" stands for all modules of the folder itself.
INNER_ORDERS = {
    "_values": ["arrays", "tables", "fingerprints", "frozen"],
    "_store": ["*", "regions", "arrays", "sync", "checkpoints", "health", "cache"],
    "_tasks": ["shipping", "nodes", "scheduling", "residents"],
    "_cluster": ["dashboard", "*", "worker", "pools"],
}
# These public folders may import less than their places in PYTHON_ORDER allow.
PUBLIC_MAY_IMPORT = {
    "mp": ["_base", "_tasks.shipping"],
    "torch": ["_base", "_values", "mp"],
    "prometheus": ["_base", "_values", "_store"],
    "testing": [],
}
# Every layer may name these programs in a command line.
PROGRAMS = {"dsm_native.node", "dsm_native.resident_main", "dsm_native._guard_actions"}
# These files name a module that they may not import, to check whether the process has imported it.
# Otherwise none of its objects can exist. A hook would import it, which slows the start.
NAMED_ONLY = {
    "validation.py": {"dsm_native._cluster.cluster"},
    "worker_imports.py": {"dsm_native._tasks.shipping.pickling"},
    "call_queue.pyx": {"dsm_native._values.arrays.shared_views"},
    "_reducers.py": {"dsm_native._values.arrays.shared_views"},
    "_worker.py": {"dsm_native._values.arrays.shared_views"},
    "entries.pyx": {"dsm_native._values.arrays.sent_copies"},
    "messages.pyx": {"dsm_native._values.arrays.sent_copies"},
    "record_objects.pxi": {"dsm_native._values.arrays.sent_copies"},
}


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


@each(found("dsm_native/**/*.py"))
def test_python_imports_only_lower_layers(path):
    """Imports in functions and under `if TYPE_CHECKING:` count too."""
    assert not list_upward_imports(module_of(path), text(path))


@pytest.mark.parametrize(
    "source",
    [
        "import dsm_native as dsm",
        "from dsm_native import Cluster",
        "from dsm_native import _cluster",
        "from dsm_native._store.cache import cache",
        "def late(): from dsm_native._tasks.nodes.launch import interpreter",
    ],
)
def test_each_form_of_an_upward_import_is_found(source):
    assert list_upward_imports("dsm_native._store.regions.region", source)


def test_relative_import_is_refused():
    with pytest.raises(AssertionError, match="relative import"):
        list_upward_imports("dsm_native._base.log", "from .._cluster import cluster")


def list_upward_imports(module, source):
    return [other for other in imported(ast.walk(ast.parse(source))) if rank(other) > rank(module)]


def test_modules_in_strings_obey_the_layers_or_are_listed():
    named = {}
    for path in [*found("dsm_native/**/*.py"), *bindings()]:
        module = module_of(path.with_suffix(".py"))
        for other in list_modules_in_strings(text(path)) - PROGRAMS:
            if rank(other) > rank(module) or not is_within_own_layers(module, other):
                named.setdefault(path.name, set()).add(other)
    assert named == NAMED_ONLY


@pytest.mark.parametrize(
    ("source", "modules"),
    [
        ('sys.modules.get("dsm_native._cluster.cluster")', {"dsm_native._cluster.cluster"}),
        ("is_function(names, b'dsm_native._store')", {"dsm_native._store"}),
        ('name.startswith("dsm_native.scale.")', {"dsm_native.scale"}),
        ('import_module("dsm_native")', {"dsm_native"}),
        ('getLogger("dsm_native"), "dsm_native.HashRing", "dsm_native.id"', set()),
    ],
)
def test_each_form_of_a_module_in_a_string_is_found(source, modules):
    assert list_modules_in_strings(source) == modules


def test_string_that_names_a_missing_module_is_refused():
    with pytest.raises(AssertionError, match="does not exist"):
        list_modules_in_strings('sys.modules.get("dsm_native._base.moved")')


def list_modules_in_strings(source):
    """A lookup in `sys.modules` would silently miss a module that has moved."""
    names = set(re.findall(r"""["'](dsm_native(?:\.[a-z_][a-z0-9_]*)+)\.?["']""", source))
    names.discard("dsm_native.id")  # a key in etcd
    for name in names:
        is_binding = (ROOT / name.replace(".", "/")).with_suffix(".pyx").exists()
        assert is_module(name) or is_binding, f"{name} does not exist"
    return names | set(
        re.findall(r"""(?:import_module|__import__)\(["'](dsm_native)["']""", source)
    )


@each(found("dsm_native/_etcd/*.py"))
def test_etcd_names_tasks_only_in_annotations(path):
    assert "_tasks" not in map(package_of, imported_at_run_time(path))


@pytest.mark.parametrize("folder", PUBLIC_MAY_IMPORT)
def test_public_folder_imports_only_its_own_layers(folder):
    for path in found(f"dsm_native/{folder}/*.py"):
        for other in imported(ast.walk(ast.parse(text(path)))):
            assert is_within_own_layers(module_of(path), other), f"{relative(path)} imports {other}"


def is_within_own_layers(module, other):
    folder = package_of(module)
    if folder not in PUBLIC_MAY_IMPORT or module == "dsm_native.mp._manager":  # it needs a cluster
        return True
    allowed = (folder, "exceptions", "_native", *PUBLIC_MAY_IMPORT[folder])
    return f"{other}.".startswith(tuple(f"dsm_native.{name}." for name in allowed))


def test_no_imports_form_a_cycle_at_run_time():
    """Imports in functions count too, because they are there only to start fast."""
    modules = {module_of(path): imported_at_run_time(path) for path in python()}
    TopologicalSorter(modules).prepare()  # CycleError names the modules of a cycle


def test_only_public_modules_and_three_programs_lack_an_underscore():
    """`cli` is the command. Every release finds a cluster's processes by the other names."""
    entries = {package_of(module_of(path)) for path in found("dsm_native/**/*.py")}
    plain = {entry for entry in entries if not entry.startswith("_")}
    assert plain == {*list_public(dsm.__doc__), "cli", "node", "resident_main"}


def module_of(path):
    return relative(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def package_of(module):
    return (module.split(".") + ["__init__"])[1]


def rank(module):
    """Return the position of a module's top-level entry, and that of its part within the entry."""
    package, parts = package_of(module), module.split(".")
    assert package in PYTHON_ORDER, f"add {package} to PYTHON_ORDER"
    if package not in INNER_ORDERS or len(parts) == 2:
        return PYTHON_ORDER.index(package), -1
    part = parts[2] if ROOT.joinpath(*parts[:3], "__init__.py").exists() else "*"
    assert part in INNER_ORDERS[package], f"add the part of {module} to INNER_ORDERS"
    return PYTHON_ORDER.index(package), INNER_ORDERS[package].index(part)


def imported_at_run_time(path):
    return imported(imports_at_run_time(ast.parse(text(path))))


def imported(nodes):
    """Return our modules that the import statements among the nodes name."""
    names = set()
    for node in nodes:
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"line {node.lineno} has a relative import"
            whole = [f"{node.module}.{alias.name}" for alias in node.names]
            names |= {name if is_module(name) else node.module for name in whole}
    return {name for name in names if name.partition(".")[0] == "dsm_native"}


def is_module(name):
    path = ROOT / name.replace(".", "/")
    return path.with_suffix(".py").exists() or path.is_dir()


def imports_at_run_time(tree):
    """All import statements but those under `if TYPE_CHECKING:`."""
    is_guard = isinstance(tree, ast.If) and ast.unparse(tree.test) == "TYPE_CHECKING"
    for node in tree.orelse if is_guard else ast.iter_child_nodes(tree):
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
