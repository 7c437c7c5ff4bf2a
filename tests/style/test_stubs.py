"""The hand-written stubs against the extensions as they were built."""

from __future__ import annotations

import inspect
import subprocess
import sys
from importlib import import_module, util

import pytest
from sources import ROOT, bindings, relative

MODULES = [relative(path)[:-4].replace("/", ".") for path in bindings() if path.suffix == ".pyx"]
# Names that Cython adds to every module, and those of the buffer protocol from Python 3.12 on. A
# constructor with only keyword arguments is reported as (*args, **kwargs).
ADDED = [
    r".*\.Options\.__init__",
    r".*\.__test__",
    r".*\.__pyx_capi__",
    r".*\.__buffer__",
    r".*\.__release_buffer__",
    # These only raise TypeError, and a type checker must reject them.
    r".*\.Frozen\w+\.(__i(add|and|mul|or|sub|xor)__|__(set|del)item__|\w*update|pop(item)?)",
    r".*\.Frozen\w+\.(add|append|clear|discard|extend|insert|remove|reverse|setdefault|sort)",
    r".*\.FrozenDict\.move_to_end",
    r".*\.FrozenDict\.default_factory",  # only an instance has it
]


def _classes(module: str) -> dict[str, type]:
    members = inspect.getmembers(import_module(module), inspect.isclass)
    return {name: found for name, found in members if found.__module__ == module}


def test_public_classes_have_docstrings():
    silent = [
        f"{module}.{name}"
        for module in MODULES
        for name, found in _classes(module).items()
        if not name.startswith("_") and not found.__doc__
    ]
    assert not silent


@pytest.mark.timeout(2460)
def test_stubs_agree_with_the_extensions(tmp_path):
    if util.find_spec("mypy") is None:
        # The stubs are then compared by name only; `make types` runs the whole comparison.
        for module in MODULES:
            stub = (ROOT / (module.replace(".", "/") + ".pyi")).read_text()
            public = [name for name in _classes(module) if name[0] != "_"]  # as in stubtest
            assert [name for name in public if f"class {name}" not in stub] == []
        return
    allowed = tmp_path / "allowed"
    allowed.write_text("\n".join(ADDED))
    command = [sys.executable, "-m", "mypy.stubtest", "--ignore-unused-allowlist"]
    command += ["--mypy-config-file", "pyproject.toml"]  # it names the optional libraries
    result = subprocess.run(
        [*command, "--allowlist", allowed, *MODULES],
        cwd=ROOT, capture_output=True, text=True, timeout=2400, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout


def test_every_compiled_method_has_a_signature():
    failures = []
    for module in MODULES:
        for kind in _classes(module).values() if not module.endswith(".fifo") else ():  # internal
            for name, method in vars(kind).items():
                if name[0] != "_" and type(method) is type(dict.get):
                    try:
                        inspect.signature(method)
                    except ValueError:
                        failures.append(f"{method.__qualname__}{method.__text_signature__}")
    assert not failures, "\n".join(failures)
