"""The manual and the examples import only the modules that are listed as public."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys

import pytest
from sources import ROOT, each, found, text

import dsm_native as dsm


def list_public(description):
    return re.findall(r"`(\w+)`", re.search(r"The public modules are ([^.]+)", description)[1])


def test_the_package_and_the_reference_list_the_same_modules():
    assert list_public(dsm.__doc__) == list_public((ROOT / "docs/api.md").read_text())


@each(found("README.md", "docs/*.md", "examples/*.py"))
def test_pages_and_examples_use_only_public_modules(path):
    used = re.findall(r"^ *(?:from|import|\.\. auto\w+::) dsm_native\.(\w+)", text(path), re.M)
    exported = {name for module, _, names in dsm._EXPORTS if module for name in names.split()}
    assert set(used) <= {*list_public(dsm.__doc__), *dsm.__all__, *exported}


@pytest.mark.parametrize(
    ("folder", "public"), [("mp", {"context", "pool", "queues"}), ("scale", set())]
)
def test_internal_modules_of_a_public_folder_have_an_underscore(folder, public):
    assert {path.stem for path in found(f"dsm_native/{folder}/[!_]*.py")} == public


def test_every_name_on_the_api_page_is_imported_from_a_public_module():
    # These two mirror submodules of multiprocessing and prometheus_client.
    public = {"", "mp.pool", "prometheus.multiprocess", *list_public(dsm.__doc__)}
    pattern = r"^\.\. auto(?:class|exception|function|data):: dsm_native\.(?:([\w.]+)\.)?(\w+)"
    shown = re.findall(pattern, (ROOT / "docs/api.md").read_text(), re.M)
    assert {("", "Cluster"), ("mp", "PoolReport")} <= set(shown)
    for module, name in shown:
        assert module in public, f"{module}.{name}"
        assert hasattr(pkgutil.resolve_name(f"dsm_native.{module}".rstrip(".")), name), name


@pytest.mark.parametrize(
    ("module", "name", "home"),
    [
        ("mp", "PoolReport", "mp._report"),
        ("testing", "MembershipNode", "_native.testing.detector"),
    ],
)
def test_optional_class_is_imported_at_its_first_use(module, name, home):
    program = f"""
import sys, dsm_native.{module} as module
assert "dsm_native.{home}" not in sys.modules
assert module.{name} is sys.modules["dsm_native.{home}"].{name}
assert not hasattr(module, "Misspelled")
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_dir_lists_every_public_name_before_its_first_use():
    program = "import dsm_native, sys; print(*dir(dsm_native)); assert 'numpy' not in sys.modules"
    listed = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"open", "zeros", "Actor", "EtcdRegion", "mp", "scale", *dsm.__all__} <= set(listed)
    assert all(hasattr(dsm, name) for name in listed)
