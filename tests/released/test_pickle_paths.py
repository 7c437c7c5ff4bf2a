"""Every class and function that a release's pickles name is found, wherever they are stored."""

from __future__ import annotations

import dataclasses
import inspect
import pickle
import re
from pathlib import Path

import paths
import pytest
import saved_objects
from processes import run

import dsm_native as dsm
from dsm_native import _stored
from dsm_native._native.values import stored_names
from dsm_native._store.health.links import Link

HERE = Path(__file__).parent
# `pickled.txt` lists the paths that `paths.py` cannot find, or that no release has recorded yet.
FILES = [*HERE.glob("*/paths.txt"), HERE / "pickled.txt"]
RECORDED = {line for file in FILES for line in file.read_text().splitlines() if line[0] != "#"}
PERMANENT = sorted(filter(paths.is_stored, RECORDED))

# Stores a stand-in under each path that no longer exists, as the releases that had it did.
WRITER = """
import importlib, sys, types, dsm_native as dsm

def find_or_imitate(path):
    name, attribute = path.split(":")
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError:
        module = sys.modules[name] = types.ModuleType(name)
    if not hasattr(module, attribute):
        setattr(module, attribute, type(attribute, (), {"__module__": name}))
    return getattr(module, attribute)

name, folder, *paths = sys.argv[1:]
with dsm.attach(name) as cluster:
    things = [find_or_imitate(path) for path in paths]
    failure = object.__new__(find_or_imitate("dsm_native.failures:Failure"))
    vars(failure).update(pid=3, found="kernel")
    value = [*things, failure]
    cluster["first"] = cluster["second"] = value  # only a class's first instance is pickled
    cluster["frozen"] = dsm.freeze(value)
    cluster.cache("cache")["key"] = value
    cluster.queue("queue").put(value)
    cluster["task"] = cluster.executor(detach=True).submit(list, value)
    dsm.stores.SQLite(f"{folder}/store.sqlite")["key"] = value
    dsm.save_frozen(f"{folder}/value.frozen", value)
"""

# cloudpickle names each imported submodule of `dsm` whose name occurs in a function's code.
SUBMITTER = """
import sys, types, dsm_native as dsm

for name in "cache", "cache.cache", "nodes", "dashboard":
    sys.modules[f"dsm_native.{name}"] = types.ModuleType(f"dsm_native.{name}")

def count_nodes():
    cluster = dsm.current()
    cluster.cache("cache", maxsize=1)["key"] = cluster.dashboard is not None
    return len(cluster.nodes)

with dsm.attach(sys.argv[1]) as cluster:
    cluster["task"] = cluster.executor(detach=True).submit(count_nodes)
"""


def load_path(path):
    module, name = path.split(":")
    return stored_names.loads(f"c{module}\n{name}\n.".encode())


def test_every_permanent_path_leads_to_its_object():
    for path in PERMANENT:
        found, name = load_path(path), path.partition(":")[2]
        name = stored_names.RENAMED_CLASSES.get(name, name)
        assert callable(found), path
        if name in dsm.__all__ and "prometheus" not in path:  # which has another `Counter`
            assert found is getattr(dsm, name), path


def test_every_kind_of_storage_finds_former_paths(cluster, tmp_path):
    written = run(WRITER, cluster.name, str(tmp_path), *PERMANENT)
    assert written.returncode == 0, written.stderr
    readers = {
        "region": lambda: cluster["first"],
        "region, natively encoded": lambda: cluster["second"],
        "frozen value": lambda: cluster["frozen"],
        "cache": lambda: cluster.cache("cache")["key"],
        "queue": cluster.queue("queue").get_nowait,
        "task": lambda: cluster["task"].result(60),
        "SQLite": lambda: dsm.stores.SQLite(tmp_path / "store.sqlite")["key"],
        "frozen file": lambda: dsm.open_frozen(tmp_path / "value.frozen", allow_pickle=True),
    }
    for kind, read in readers.items():
        *things, failure = read()
        assert things == [*map(load_path, PERMANENT)], kind
        assert (type(failure), failure.pid, failure.detected_by) == (dsm.Failure, 3, "kernel"), kind


def test_task_runs_although_its_pickle_imports_former_modules(cluster):
    submitted = run(SUBMITTER, cluster.name)
    assert submitted.returncode == 0, submitted.stderr
    assert cluster["task"].result(60) == len(cluster.nodes)


def test_missing_module_of_another_package_is_still_an_error():
    imports = (
        f"ccloudpickle.cloudpickle\nsubimport\n(V{one}\ntR" for one in ("dsm_native.sync", "gone")
    )
    with pytest.raises(ModuleNotFoundError, match="'gone'"):
        stored_names.loads(f"({''.join(imports)}t.".encode())


@pytest.mark.parametrize(
    ("kind", "former", "current"),
    [
        (dsm.Failure, "found", "detected_by"),
        (Link, "width", "bandwidth"),
        (dsm.ReplicaBehindError, "seat", "replica"),
    ],
)
def test_former_field_is_read_under_its_current_name(kind, former, current, shared):
    fields = saved_objects.FIELDS[kind]
    old = kind(**fields)
    vars(old)[former] = vars(old).pop(current)
    for key in range(2):  # only a class's first instance is pickled
        shared[key] = old
        assert vars(shared[key]) == vars(kind(**fields))


def test_pickles_name_only_permanent_reconstructors():
    """On failure, mark the function as `stably_named`, and add its path to pickled.txt."""
    things = [thing for thing in paths.reconstructors() if paths.own_paths([thing])]
    assert len(things) > 20
    internal = [thing for thing in things if getattr(dsm, thing.__name__, None) is not thing]
    found = set(filter(paths.is_stored, paths.own_paths(internal)))
    assert found - RECORDED == set()
    assert {path for path in found if re.match(r"dsm_native\._(?!stored:|native\.)", path)} == set()
    assert all(pickle.loads(pickle.dumps(thing)) is thing for thing in things)


def test_stable_module_imports_each_definition_at_its_first_use():
    program = """
import pickle, sys
for name in sys.argv[1:]:
    found = pickle.loads(f"cdsm_native._stored\\n{name}\\n.".encode())
    print(f"{found.__module__}:{found.__name__}")
"""
    stable = [path for path in PERMANENT if path.startswith("dsm_native._stored:")]
    assert run(program, *(path.partition(":")[2] for path in stable)).stdout.split() == stable
    assert len(stable) == sum(len(names.split()) for names in _stored.HOMES.values())


@pytest.mark.parametrize(
    "path",
    [
        "mp.executor:ProcessPoolExecutor",
        "mp.report:PoolReport",
        "scale.executor:HostsExecutor",
        "scale.pool:HostsPool",
    ],
)
def test_public_class_of_a_subpackage_is_found_under_its_former_module(path):
    package, _, name = re.split("[.:]", path)
    assert load_path(f"dsm_native.{path}") is getattr(getattr(dsm, package), name)


def test_records_and_errors_are_found_in_the_package_root():
    """Their modules may therefore move."""
    for kind in filter(inspect.isclass, paths.public_objects()):
        if dataclasses.is_dataclass(kind) or issubclass(kind, tuple | BaseException):
            assert load_path(f"dsm_native.moved:{kind.__name__}") is kind


@pytest.mark.parametrize(
    ("path", "error"),
    [("dsm_native.objects.nothing:Nothing", ImportError), ("dsm_native:Nothing", AttributeError)],
)
def test_unknown_path_is_an_error(path, error):
    with pytest.raises(error, match="Nothing|objects"):
        load_path(path)
