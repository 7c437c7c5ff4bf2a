"""The advice on models in docs/frozen.md holds for the real libraries.

These tests install the libraries in build/models, and download models from huggingface.co.
"""

from __future__ import annotations

import re
import subprocess
import sys
import venv

import campaigns
import model_kinds
import pytest
from processes import ROOT, environment

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not campaigns.LONG, reason="installs large libraries; set DSM_LONG=1"),
]

LIBRARIES = [
    "sentence-transformers", "transformers>=5", "lightgbm", "xgboost-cpu", "faiss-cpu>=1.11",
    "geopandas", "spacy", "onnxruntime", "opencv-python-headless",
]  # fmt: skip
BERT = """
import torch
from transformers import BertConfig, BertModel

import dsm_native as dsm

config = BertConfig(hidden_size=24, num_hidden_layers=2, intermediate_size=16)


def train():
    return BertModel(config).eval()

"""
OPENCV = """
import cv2, numpy, dsm_native.mp as mp

def resize():
    cv2.resize(numpy.ones((2000, 2000, 3), "u1"), (3000, 3000))
    return cv2.getNumThreads()

cv2.setNumThreads(3)
for threads in 1, 2, 3, 4:
    resize()
    with mp.get_context("fork").Pool(1, threads_per_worker=threads) as pool:
        print(pool.apply_async(resize).get(60))
"""


@pytest.fixture(scope="module")
def python():
    """An interpreter that has this environment's packages, and the libraries on top of them."""
    folder = ROOT / "build/models" / sys.implementation.cache_tag
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    outer = [path for path in sys.path if path.endswith("-packages")]
    (packages / "outer.pth").write_text("\n".join(outer))
    install = [folder / "bin/python", "-m", "pip", "install", "-q", "--group", "torch", *LIBRARIES]
    subprocess.run(install, cwd=ROOT, check=True)
    return folder / "bin/python"


@pytest.fixture
def run(python, tmp_path):
    def run_python(*arguments):
        variables = environment(HF_HUB_DISABLE_TELEMETRY="1", PYTHONWARNINGS="")
        ran = subprocess.run(
            [python, *arguments], cwd=tmp_path, env=variables, capture_output=True, text=True
        )
        print(ran.stdout, end="")
        assert ran.returncode == 0, ran.stderr
        return ran

    return run_python


@pytest.mark.parametrize("kind", model_kinds.KINDS)
def test_advised_way_saves_memory_and_gives_the_same_result(run, kind):
    run(model_kinds.__file__, kind)


def test_example_embeds_texts_as_one_process_does(run):
    nearest, proof = run(ROOT / "examples/embed_texts.py").stdout.splitlines()
    assert nearest.endswith("I forgot my password")
    assert proof == "the same as computed by one process: True"


def test_state_dict_gives_the_same_hidden_states_after_a_restart(run):
    page = (ROOT / "docs/frozen.md").read_text()
    (recipe,) = re.findall(r"```py\n(model = BertModel.*?)```", page, re.S)
    call = "print(model(torch.tensor([[1, 2]]), output_hidden_states=True).hidden_states[2].std(1))"
    first, second = (run("-c", BERT + recipe + call) for _ in range(2))
    assert first.stdout == second.stdout
    assert "state_dict" not in first.stderr


def test_whole_model_in_a_file_is_refused(run):
    call = "dsm.open_frozen('model.frozen', build=train, allow_pickle=True)"
    ran = run("-c", f"{BERT}try: {call}\nexcept dsm.ValueTypeError as error: print(error)")
    assert "cannot store a whole BertModel" in ran.stdout


def test_forked_worker_can_use_opencv_after_its_parent(run):
    assert run("-c", OPENCV).stdout.split() == ["1", "1", "3", "4"]
