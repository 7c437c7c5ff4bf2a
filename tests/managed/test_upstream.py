"""Each private name of another package exists, and the package works without it."""

from __future__ import annotations

import importlib
import sys
import types

import numpy as np
import pytest
from pool_scripts import run

import dsm_native as dsm
from dsm_native._native import upstream
from dsm_native.shipping import tensors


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
    assert upstream.target_of(bare) is None
    assert not upstream.is_unnamed_lock(bare)
    assert not upstream.is_importing_main(bare)
    importlib.import_module("multiprocessing")
    assert upstream.authkey_of(bare) == sys.modules["multiprocessing"].current_process().authkey


WITHOUT = """
import importlib.util, os, sys
from dsm_native._native import upstream
kept = tuple(sys.argv[1:])
find = upstream.find
upstream.find = lambda one, default=None: find(one, default) if one.startswith(kept) else default
import dsm_native as dsm
if importlib.util.find_spec("loguru"):
    import loguru
def work(x):
    return x + 1, __name__, os.getppid() == OWNER
if __name__ == "__main__":
    OWNER = os.getpid()
    with dsm.Pool(1) as pool:
        print(*pool.apply(work, [1]))
"""


@pytest.mark.parametrize(
    ("kept", "expected"), [([], "2 __mp_main__ True"), (["atexit", "weakref"], "2 __main__ False")]
)
def test_a_pool_works_without_the_symbols(tmp_path, kept, expected):
    done = run(tmp_path, WITHOUT, "script.py", *kept)
    assert (done.stdout.strip(), done.stderr) == (expected, "")


def test_a_shared_tensor_is_refused_if_pytorch_lacks_its_symbols(monkeypatch):
    class Tensor:
        layout, is_cpu, is_nested, is_quantized = "strided", True, False, False
        numel = is_shared = staticmethod(lambda: 1)

    torch = types.SimpleNamespace(Tensor=Tensor, strided=Tensor.layout, __version__="99")
    monkeypatch.setitem(sys.modules, "torch", torch)
    with pytest.raises(dsm.UsageError, match="PyTorch 99"):
        tensors.reduce_shared_tensor(Tensor())


def test_joblib_copies_a_mapped_array_if_it_lacks_its_symbols(monkeypatch, tmp_path):
    pytest.importorskip("joblib")
    from dsm_native.joblib_backend import Memmaps

    array = np.memmap(tmp_path / "array", "u1", "w+", shape=4)
    assert Memmaps({})._reduce(array) is not None
    monkeypatch.delattr("joblib._memmapping_reducer.has_shareable_memory")
    assert Memmaps({})._reduce(array) is None
