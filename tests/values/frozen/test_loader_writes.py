"""An in-place transform in a loader's worker changes frozen data only for that worker."""

from __future__ import annotations

import importlib.util

import pytest
from processes import run

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")

PRELUDE = """
import functools, multiprocessing, os, pickle, sys, warnings
import numpy as np, torch, dsm_native as dsm
from dsm_native.torch import DataLoader
from values.frozen.loader_data import Halving, Record, find_image, view_images
torch.set_num_threads(1)
warnings.simplefilter("ignore")
multiprocessing.set_forkserver_preload(["values.frozen.loader_data", "dsm_native.torch"])
def create(length=20_000, step=1):
    return [np.full(length, 200.0 + step * index) for index in range(3)]
def load(dataset, **options):
    return DataLoader(dataset, num_workers=1, multiprocessing_context=sys.argv[1], **options)
"""

EPOCHS = """
path, name = sys.argv[2] + "/images.frozen", f"loader-{os.getpid()}"
dsm.save_frozen(path, [{"image": image} for image in create()])
dsm.save_frozen(path + "2", torch.tensor(np.array(create())))
cluster = dsm.open(name)
cluster.region("images")["all"] = dsm.freeze(create())
sources = {
    "tensor": dsm.freeze(torch.tensor(np.array(create()))),
    "array": dsm.freeze(np.array(create())),
    "list": dsm.freeze(create(1000)),
    "dicts": dsm.freeze([{"image": image} for image in create()]),
    "instances": dsm.freeze([*map(Record, create())]),
    "file": dsm.open_frozen(path),
    "tensor in a file": dsm.open_frozen(path + "2", allow_pickle=True),
    "region": cluster.region("images").view("all"),
}
others = [dsm.freeze(np.ones(10_000)) for _ in range(20)]  # so that later files are packed
sources["packed"] = dsm.freeze(np.array(create()))
late = {
    "late file": functools.partial(dsm.open_frozen, path),
    "late region": functools.partial(view_images, name),
    "late freeze": functools.partial(dsm.freeze, create()),
}
counts = dsm.zeros(3)

def check(loader, divisors):
    for divisor in divisors:
        (batch,) = loader
        for name, images in batch.items():
            images = images["image"] if type(images) is dict else images
            found = images.amin(1).tolist(), images.amax(1).tolist()
            assert found == ([value / divisor for value in (200, 201, 202)],) * 2, (name, found)
    for name, source in sources.items():
        assert [find_image(source, index).min() for index in range(3)] == [200, 201, 202], name

dataset = Halving(sources | late, counts)
check(load(dataset, batch_size=3, persistent_workers=True), [2, 4])
assert counts.tolist() == [2, 2, 2]
if sys.argv[1] != "spawn":  # where each worker imports PyTorch
    check(load(dataset, batch_size=3), [2, 2])
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_epochs_are_those_of_plain_data(method, tmp_path):
    ended = run(PRELUDE + EPOCHS, method, str(tmp_path), timeout=240)
    assert ended.returncode == 0, ended.stderr


DETAILS = """
# Equal arrays are stored once.
dsm.save_frozen(path := sys.argv[2] + "/equal.frozen", create(step=0))
equal = {
    "arrays": dsm.freeze(create(step=0)),
    "file": dsm.open_frozen(path),
    "small": dsm.freeze([*map(Record, create(1000, 0))]),
    "large": dsm.freeze([*map(Record, create(step=0))]),
    "tensors": dsm.freeze([*map(torch.tensor, create(step=0))]),
}
(batch,) = load(Halving(equal, np.zeros(3)), batch_size=3)
assert {name: it.unique().tolist() for name, it in batch.items()} == dict.fromkeys(equal, [100])

# A batch may hold the container itself.
for images in dsm.freeze(create()), dsm.open_frozen(path):
    def collate(_):
        torch.from_numpy(images[0]).zero_()
        return images, images[:1]
    ((whole, part),) = load([0], collate_fn=collate)
    assert type(whole) is dsm.FrozenList
    assert (whole[0].max(), part[0].max(), images[0].min()) == (0, 0, 200)

# The worker alone retains an extent of a packed file.
others = [dsm.freeze(np.ones(10_000)) for _ in range(20)]
kept = [dsm.freeze(np.full(10_000, 7.0))]
loader = load([0], collate_fn=lambda _: float(kept[0].min()), persistent_workers=True)
assert [*loader] == [7]
kept.clear()
dsm.freeze(np.ones(10_000))
assert [*loader] == [7]

# Other processes of the same context do not write to a frozen tensor either.
tensor = dsm.freeze(torch.zeros(10_000))
child = loader.multiprocessing_context.Process(target=tensor.add_, args=(1,))
child.start()
child.join()
assert tensor.max() == 0
"""


def test_writes_reach_the_batch_but_no_equal_array(tmp_path):
    ended = run(PRELUDE + DETAILS, "fork", str(tmp_path), timeout=240)
    assert ended.returncode == 0, ended.stderr
