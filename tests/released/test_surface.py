"""Every name, signature and module path of an earlier release still works."""

from __future__ import annotations

import dataclasses
import inspect
import pickle
import pkgutil
import subprocess
import sys
import typing
from pathlib import Path

import numpy
import paths
import pytest
from processes import environment, run

import dsm_native as dsm
from dsm_native._base.aliases.modules import MODULES, MOVED

HERE = Path(__file__).parent
# `pickled.txt` lists the paths that pickles have named since the last release.
FILES = [*HERE.glob("*/paths.txt"), HERE / "pickled.txt"]
PERMANENT = {line for file in FILES for line in file.read_text().splitlines() if line[0] != "#"}


def test_the_surface_of_every_release_is_there():
    command = [sys.executable, HERE / "surface.py", "check", *HERE.glob("*/surface.txt")]
    result = subprocess.run(command, capture_output=True, text=True, env=environment())
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_permanent_path_leads_to_its_object():
    for path in sorted(PERMANENT):
        found, name = pkgutil.resolve_name(path), path.partition(":")[2]
        assert callable(found), path
        if name in dsm.__all__ and "prometheus" not in path:  # which has another `Counter`
            assert found is getattr(dsm, name), path


def test_every_alias_has_a_target():
    for former in MODULES:
        assert dir(pkgutil.resolve_name(f"dsm_native.{former}:")), former
    for former in MOVED:
        pkgutil.resolve_name(f"dsm_native.{former}".replace(".:", ":"))


def test_pickles_name_only_permanent_reconstructors():
    """On failure, add a new callable to pickled.txt, or decorate a moved one with `pickled_as`."""
    things = [thing for thing in paths.reconstructors() if paths.own_paths([thing])]
    assert len(things) > 20
    found = {path for path in paths.own_paths(things) if not path.startswith("dsm_native:")}
    assert found - PERMANENT == set()
    assert all(pickle.loads(pickle.dumps(thing)) is thing for thing in things)


@pytest.mark.parametrize(
    "kind",
    [
        kind
        for kind in dict.fromkeys(paths.public_objects())
        if inspect.isclass(kind)
        and (dataclasses.is_dataclass(kind) or issubclass(kind, tuple | BaseException))
    ],
)
def test_records_and_errors_are_pickled_by_a_path_that_a_release_records(kind):
    assert paths.own_paths([kind]) == {f"{kind.__module__}:{kind.__name__}"}
    assert pickle.loads(pickle.dumps(kind)) is kind
    assert pickle.loads(f"cdsm_native\n{kind.__name__}\n.".encode()) is kind


def test_every_public_callable_has_type_hints_and_source():
    """On a NameError, pass the name to `defer_imports` in the module of the annotation."""
    command = [sys.executable, HERE / "introspection.py"]
    result = subprocess.run(command, capture_output=True, text=True, env=environment())
    assert result.returncode == 0, result.stdout + result.stderr
    assert int(result.stdout.split()[0]) > 1000


def test_deferred_hints_are_the_real_classes():
    assert typing.get_type_hints(dsm.Cluster.lock)["return"] is dsm.Lock
    assert typing.get_type_hints(dsm.Cluster.events)["return"] == list[dsm.NodeEvent]
    assert typing.get_type_hints(dsm.Cluster.queue)["return"] is dsm.Queue
    assert dsm.Detection in typing.get_args(typing.get_type_hints(dsm.open)["detection"])
    assert typing.get_origin(typing.get_type_hints(dsm.Array.snapshot)["return"]) is numpy.ndarray
    assert typing.get_type_hints(dsm.current)["return"] is dsm.Cluster
    assert pkgutil.resolve_name("dsm_native.named:Queue") is dsm.Queue


def test_former_modules_load_silently_and_hide_no_function():
    source = """
import sys, warnings
warnings.simplefilter("error")
import dsm_native
assert "dsm_native._base.aliases.modules" in sys.modules  # or the finder could deadlock
from dsm_native.restore import VerifyReport
from dsm_native.objects.region import *
import dsm_native.backends.near
assert (Region, VerifyReport) == (dsm_native.Region, dsm_native.VerifyReport)
assert dsm_native.restore.__code__ and dsm_native.backends.near.NearRegion
"""
    result = run(source)
    assert result.returncode == 0, result.stderr


def test_unknown_paths_are_still_errors():
    with pytest.raises(ModuleNotFoundError):
        import dsm_native.objects.nothing  # noqa: F401
    with pytest.raises(ImportError):
        from dsm_native.region import Nothing  # noqa: F401
