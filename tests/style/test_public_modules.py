"""The manual and the examples import only the modules that are listed as public."""

from __future__ import annotations

import re
import subprocess
import sys

from sources import ROOT, each, found, text

import dsm_native as dsm


def list_public(description):
    return re.findall(r"`(\w+)`", re.search(r"The public modules are ([^.]+)", description)[1])


def test_the_package_and_the_reference_list_the_same_modules():
    assert list_public(dsm.__doc__) == list_public((ROOT / "docs/api/index.md").read_text())


@each(found("README.md", "docs/**/*.md", "examples/*.py"))
def test_pages_and_examples_use_only_public_modules(path):
    used = re.findall(r"^ *(?:from|import|\.\. auto\w+::) dsm_native\.(\w+)", text(path), re.M)
    exported = {name for module, _, names in dsm._EXPORTS if module for name in names.split()}
    assert set(used) <= {*list_public(dsm.__doc__), *dsm.__all__, *exported}


def test_dir_lists_every_public_name_before_its_first_use():
    program = "import dsm_native, sys; print(*dir(dsm_native)); assert 'numpy' not in sys.modules"
    listed = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"open", "zeros", "Actor", "EtcdRegion", "mp", "scale", *dsm.__all__} <= set(listed)
    assert all(hasattr(dsm, name) for name in listed)
