"""The remedies of docs/loader.md work with the real libraries."""

from importlib.util import find_spec

import pytest
from processes import run

# PyTorch's workers send shared tensors, so a private one has come through our transport.
PRELUDE = """
import multiprocessing, os, warnings
warnings.filterwarnings("ignore", "`torch.jit.script` is deprecated")  # torch_geometric calls it
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
import torch, dsm_native.torch
multiprocessing.set_start_method("fork")
torch.set_num_threads(1)
"""
PROGRAMS = {
    "transformers": """
import sys, transformers.trainer

class Model(torch.nn.Linear):
    def forward(self, x):
        shared.add(x.is_shared())
        return {"loss": super().forward(x).square().mean()}

def train():
    torch.manual_seed(1)
    model, samples = Model(3, 1), [{"x": row} for row in torch.randn(16, 3)]
    options = {"use_cpu": True, "report_to": "none", "save_strategy": "no"}
    arguments = transformers.TrainingArguments(sys.argv[1], dataloader_num_workers=2, **options)
    transformers.Trainer(model, arguments, train_dataset=samples).train()
    return model.weight, shared.pop()

shared = set()
expected, was_shared = train()
transformers.trainer.DataLoader = dsm_native.torch.DataLoader
weight, is_shared = train()
assert weight.equal(expected) and (was_shared, is_shared, shared) == (True, False, set())
""",
    "torch_geometric": """
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader

class Loader(dsm_native.torch.DataLoader, DataLoader):
    pass

def load(kind):
    torch.manual_seed(1)
    return [*kind(graphs, batch_size=4, shuffle=True, num_workers=2, follow_batch=["x"])]

edges = torch.tensor([[0, 1], [1, 0]])
graphs = [Data(x=torch.randn(2 + number, 3), edge_index=edges) for number in range(10)]
for theirs, ours in zip(load(DataLoader), load(Loader), strict=True):
    assert all(ours[name].equal(theirs[name]) for name in ("x", "edge_index", "x_batch", "ptr"))
    assert ours[1].x.equal(theirs[1].x) and theirs.x.is_shared() and not ours.x.is_shared()
""",
    "torchdata": """
from torchdata.stateful_dataloader import StatefulDataLoader

class Loader(dsm_native.torch.DataLoader, StatefulDataLoader):
    pass

def load(kind):
    torch.manual_seed(1)
    options = {"batch_size": 4, "shuffle": True, "num_workers": 2}
    first, second = (kind(torch.arange(20), **options) for _ in range(2))
    batches = iter(first)
    start = [next(batches), next(batches)]
    second.load_state_dict(first.state_dict())
    return [*start, *second, *second]  # the rest of the epoch, and another

theirs, ours = load(StatefulDataLoader), load(Loader)
assert torch.cat(ours).equal(torch.cat(theirs))
assert sorted(torch.cat(ours[:5]).tolist()) == [*range(20)] and len(ours) == 10
assert theirs[0].is_shared() and not any(batch.is_shared() for batch in ours)
""",
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("library", PROGRAMS)
def test_library_gets_its_usual_batches_through_our_transport(tmp_path, library):
    if not find_spec(library) or not find_spec("torch"):
        pytest.skip(f"needs {library} and PyTorch")
    ended = run(PRELUDE + PROGRAMS[library], str(tmp_path), timeout=240)
    assert ended.returncode == 0, ended.stderr
