"""Each private name of another package exists, and the package works without it."""

from __future__ import annotations

import ast
import ctypes
import importlib
import logging
import multiprocessing
import re
import sys
import types
from pathlib import Path

import numpy as np
import pytest
from pool_scripts import run

import dsm_native as dsm
from dsm_native._native import upstream
from dsm_native._tasks.shipping import tensors


@pytest.mark.parametrize("symbol", upstream.SYMBOLS)
def test_the_symbol_exists(symbol):
    module, _, path = symbol.partition(":")
    pytest.importorskip(module.partition(".")[0])
    found = importlib.import_module(module)
    for name in path.split("."):
        assert hasattr(found, name.removesuffix("()")), f"now: {upstream.SYMBOLS[symbol]}"
        found = getattr(found, name.removesuffix("()"))
        found = found() if name.endswith("()") else found


def test_a_missing_symbol_or_module_gives_the_default(monkeypatch):
    monkeypatch.delattr("subprocess._args_from_interpreter_flags")
    monkeypatch.delitem(sys.modules, "loguru", raising=False)
    assert upstream.find("subprocess:_args_from_interpreter_flags", 7) == 7
    assert upstream.read_loguru_settings() is None


def test_objects_without_their_private_fields_have_a_fallback():
    bare = object()
    assert not upstream.is_unnamed_lock(bare)
    assert not upstream.is_importing_main(bare)
    assert not upstream.is_being_imported(bare)
    assert upstream.may_block_on_set(bare)
    assert upstream.actions_of(bare) == []
    assert upstream.fill_value_of(types.SimpleNamespace(fill_value=7)) == 7
    assert upstream.authkey_of(bare) == multiprocessing.current_process().authkey


def test_raw_value_is_distinguished_from_a_private_ctypes_object():
    assert upstream.is_ctypes_view(multiprocessing.RawValue("i"))
    assert not upstream.is_ctypes_view(ctypes.c_int())


def test_module_counts_as_being_imported_only_during_its_top_level(monkeypatch, tmp_path):
    source = "from dsm_native._native.upstream import is_being_imported as f\nduring = f(__spec__)"
    (tmp_path / "importing_probe.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("importing_probe")
    del sys.modules["importing_probe"]
    assert module.during
    assert not upstream.is_being_imported(module.__spec__)


def test_socketio_and_joblib_have_fallbacks(monkeypatch):
    for package in ("socketio", "joblib"):
        monkeypatch.delitem(sys.modules, package, raising=False)
    assert upstream.logger_of_socketio(object()) is logging.getLogger("socketio")


@pytest.mark.parametrize("private", upstream.C_MODULES)
def test_c_module_has_the_objects_of_its_public_module(private):
    public, names = upstream.C_MODULES[private]
    modules = importlib.import_module(private), importlib.import_module(public)
    for name in names.split():
        assert getattr(modules[0], name) == getattr(modules[1], name), name


def find_private_uses(source):
    """Yield the underscored paths that start at an import of another package."""
    nodes, imported = list(ast.walk(ast.parse(source))), {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
    paths = set(imported.values())
    for node in nodes:
        if isinstance(node, ast.Attribute) and re.fullmatch(r"[\w.]+", text := ast.unparse(node)):
            root, _, rest = text.partition(".")
            if root in imported:
                paths.add(f"{imported[root]}.{rest}")
    for path in paths:
        private = re.match(r"(?:\w+\.)*?_[a-zA-Z]\w*", path)
        if private and not path.startswith("dsm_native"):
            yield private[0]


def test_no_other_module_imports_a_private_name():
    documented = {"_thread", "os._exit", "sys._getframe"}
    documented.add("torch.utils.data._utils")  # the manual of `default_collate` names it
    allowed = {*documented, "asyncio._get_running_loop", *upstream.C_MODULES}
    assert set(find_private_uses("import queue as q\nq._Private.x")) == {"queue._Private"}
    uses = {
        (path.name, name)
        for path in Path(dsm.__file__).parent.rglob("*.py")
        for name in find_private_uses(path.read_text())
        if name not in allowed and path.name != "upstream.py"
    }
    assert not uses


def find_foreign_names(sources):
    """Return the underscored attributes and names in strings that none of the sources defines."""
    text = "\n".join(sources)
    defined = r"(?:\b(?:def|class) |(?:self|cls)\.|^\s*|cp?def [^\n(=]*?[ *])(_[a-zA-Z]\w*)"
    used = r"""(?:[\w)\]]\.|\bb?")(_[a-zA-Z]\w*)\b(?!\{)"""
    return {*re.findall(used, text)} - {*re.findall(defined, text, re.MULTILINE)}


def test_every_private_attribute_of_another_package_is_listed():
    assert find_foreign_names(["def _own(x): return x._other, x._own, '_'"]) == {"_other"}
    files = [*Path(dsm.__file__).parent.rglob("*.p[yx]*")]
    sources = [path.read_text() for path in files if path.suffix != ".pyc"]
    own_modules = {name for path in files for name in (path.stem, path.parent.name)}
    documented = {"_asdict", "_get_running_loop", "_getframe", "_make"}
    documented |= {"_name_", "_value_"}  # of enums
    documented |= {"_utils", "_main__"}  # PyTorch's hook, and the end of both names of a script
    listed = set(re.findall(r"\w+", Path(upstream.__file__).read_text()))
    assert not find_foreign_names(sources) - own_modules - documented - listed


COLLECTED_WHILE_READING = """
import gc, threading
from dsm_native._native import upstream
finalized = []
class Starter:
    def __del__(self):  # as an unreferenced pool with running calls does
        threading.Thread(target=int).start()
        finalized.append(1)
def read():
    gc.enable()
    return upstream.read_frames()
for threshold in range(1, 9):
    gc.collect()
    gc.disable()
    cycle = [Starter()]
    cycle.append(cycle)
    del cycle
    gc.set_threshold(threshold)
    assert threading.get_ident() in read() and gc.isenabled()
gc.collect()
gc.disable()
upstream.read_frames()
assert len(finalized) == 8 and not gc.isenabled()
"""


def test_reading_frames_survives_a_finalizer_that_starts_a_thread(tmp_path):
    run(tmp_path, COLLECTED_WHILE_READING)


CODEC_WITHOUT = """
import dataclasses
import dsm_native as dsm
@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    x: int
    y: int
fields = dataclasses.fields(Point)
with dsm.Cluster(nodes=1) as cluster:
    cluster["imports"] = Point
    dataclasses.fields = lambda _: fields  # as a version without the name would work
    del dataclasses._FIELD
    cluster["p"] = Point(1, 2)
    print(cluster["p"].x, cluster["p"].y)
"""


def test_a_frozen_dataclass_is_stored_whole_without_the_symbols_of_dataclasses(tmp_path):
    done = run(tmp_path, CODEC_WITHOUT, "script.py")
    assert done.stdout.split() == ["1", "2"], done.stderr


WITHOUT = """
from dsm_native._native import upstream
upstream.find = lambda one, default=None: default
import dsm_native as dsm
with dsm.Cluster(1) as cluster, dsm.Pool(cluster=cluster) as pool:
    print(pool.apply(lambda x: x + 1, [1]))
"""


def test_a_pool_works_without_the_symbols(tmp_path):
    done = run(tmp_path, WITHOUT)
    assert (done.stdout, done.stderr) == ("2\n", "")


def test_a_shared_tensor_is_refused_if_pytorch_lacks_its_symbols(monkeypatch):
    class Tensor:
        layout, is_cpu, is_nested, is_quantized = "strided", True, False, False
        numel = is_shared = staticmethod(lambda: 1)

    torch = types.SimpleNamespace(Tensor=Tensor, strided=Tensor.layout, __version__="99")
    monkeypatch.setitem(sys.modules, "torch", torch)
    with pytest.raises(dsm.UsageError, match="PyTorch 99"):
        tensors.reduce_shared_tensor(Tensor())


def test_joblib_without_its_symbols_maps_a_memmap_and_copies_other_arrays(monkeypatch, tmp_path):
    pytest.importorskip("joblib")
    from dsm_native.joblib_backend import Memmaps

    array = np.memmap(tmp_path / "array", "u1", "w+", shape=4)
    monkeypatch.delattr("joblib._memmapping_reducer.has_shareable_memory")
    memmaps = Memmaps({"max_nbytes": 1, "mmap_mode": "r"})
    assert memmaps._reduce(array) is not None
    assert memmaps._reduce(np.zeros(4)) is None
