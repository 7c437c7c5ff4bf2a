"""Our loader gives the batches and errors of PyTorch's, without its files and descriptors."""

from __future__ import annotations

import collections
import cProfile
import importlib.util

import numpy as np
import pytest
from processes import run
from small_shm import run_in_small_shm

import dsm_native as dsm

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")

COMPARISON = """
import sys, torch, dsm_native as dsm
from dsm_native.torch import DataLoader
from values.frozen.loader_data import Samples, Stream, collate_oddly
torch.set_num_threads(1)
notes = [{"box": [number, 2.5]} for number in range(1000)]

def describe(value):
    if isinstance(value, torch.Tensor):
        layout = value.is_sparse or value.stride()
        return type(value), value.dtype, layout, value.requires_grad, value.to_dense().tolist()
    if isinstance(value, dict | list | tuple):
        return type(value), [*map(describe, value.items() if type(value) is dict else value)]
    return value

def load(kind, dataset, options):
    torch.manual_seed(1)
    loader, batches = kind(dataset, **{"num_workers": 2, "batch_size": 4} | options), []
    try:
        for _ in range(2):
            batches += loader
    except IndexError as error:
        batches.append(str(error).splitlines()[0])
    assert len(batches) > 1
    return describe(batches)

def compare(plain=Samples(notes), ours=Samples(dsm.freeze(notes)), **options):
    options["multiprocessing_context"] = "fork"
    expected = load(torch.utils.data.DataLoader, plain, options)
    options["multiprocessing_context"] = sys.argv[1]
    assert load(DataLoader, ours, options) == expected, options

compare(shuffle=True, persistent_workers=True, num_workers=1)
if sys.argv[1] == "fork":
    compare(shuffle=True, drop_last=True)
    compare(batch_size=None)
    compare(collate_fn=collate_oddly)
    compare(Stream(), Stream())
    compare(Samples(notes[:6]), Samples(notes[:6]))
    assert type(next(iter(DataLoader(dsm.freeze(notes))))["box"]) is list
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_batches_equal_those_of_pytorch(method):
    ended = run(COMPARISON, method, timeout=240)  # each process imports PyTorch
    assert ended.returncode == 0, ended.stderr


def test_worker_that_is_not_forked_gets_lambdas_and_local_classes():
    ended = run("""if True:
        import dsm_native as dsm
        from dsm_native.torch import DataLoader
        class Squares:
            def __len__(self): return 4
            def __getitem__(self, at): return at * at + offset
        def prepare(worker):
            global offset
            offset, started[0] = 100, 1
        started = dsm.zeros(1)
        options = {"worker_init_fn": prepare, "multiprocessing_context": "forkserver"}
        print(*DataLoader(Squares(), 2, num_workers=1, collate_fn=lambda x: sum(x), **options))
        print(started)
    """)
    assert ended.stdout == "201 213\n[1.]\n", ended.stderr


def test_a_program_can_retain_every_batch_in_a_default_container():
    source = """if True:
        import resource, torch
        from dsm_native.torch import DataLoader
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
        samples = [torch.ones(16384)] * 1500
        batches = list(DataLoader(samples, num_workers=1, multiprocessing_context="fork"))
        assert sum(batch.add_(1)[0, -1] for batch in batches) == 3000
    """
    assert run_in_small_shm(source) == ""


def test_a_data_set_can_collate_its_first_batch_in_a_default_container():
    source = """if True:
        import torch
        from dsm_native.torch import DataLoader
        class Batches(torch.utils.data.IterableDataset):
            def __iter__(self):
                yield torch.utils.data.default_collate([torch.ones(1_000_000)] * 20)
        (batch,) = DataLoader(Batches(), None, num_workers=1, multiprocessing_context="fork")
        assert batch.shape == (20, 1_000_000)
    """
    assert run_in_small_shm(source) == ""


def test_a_write_to_an_unbatched_sample_leaves_the_frozen_array_unchanged():
    from dsm_native.torch import DataLoader

    samples = dsm.freeze([(np.zeros(1000), 7)])
    assert [image.add_(1).sum() for image, _ in DataLoader(samples, batch_size=None)] == [1000]
    assert not samples[0][0].any()


def test_frozen_parts_of_a_user_dict_are_thawed():
    from dsm_native.torch import DataLoader

    sample = collections.UserDict(box=dsm.freeze([1, 2]))
    (batch,) = DataLoader([sample])
    assert (type(batch["box"]), type(sample["box"])) == (list, dsm.FrozenList)


def test_a_batch_that_cannot_be_sent_raises_its_error_and_the_worker_continues():
    source = """if True:
        import threading, pytest, torch
        from dsm_native.torch import DataLoader
        samples = [torch.ones(2, requires_grad=True) * 2, threading.Lock(), 7]
        batches = iter(DataLoader(samples, None, num_workers=1, multiprocessing_context="fork"))
        for kind, text in (RuntimeError, "non-leaf"), (TypeError, "cannot pickle"):
            with pytest.raises(kind, match=text):
                next(batches)
        assert list(batches) == [7]
    """
    ended = run(source)
    assert ended.returncode == 0, ended.stderr


def test_iteration_retains_the_state_of_a_subclass_and_runs_no_finalizer():
    ended = run("""
from dsm_native.torch import DataLoader
class Counting(DataLoader.__base__):
    epochs = 0
    def _get_iterator(self):
        self.epochs += 1
        return super()._get_iterator()
class Cleaning(DataLoader, Counting):
    def __del__(self):
        self.dataset.clear()
loader = Cleaning([1, 2], batch_size=None)
print(*loader, *loader, loader.epochs)
""")
    assert ended.stdout == "1 2 1 2 2\n", ended.stderr


def test_only_containers_with_frozen_parts_are_copied():
    from dsm_native.torch import DataLoader

    box, tokens = dsm.freeze([1, 2]), [*range(100)]
    pair = collections.namedtuple("Pair", "tokens box")(tokens, box)
    sample = {"tokens": tokens, "spans": [(0, 1)], "mixed": [*tokens, (box,)], "pair": pair}
    sample["cycle"] = cycle = [tokens]
    cycle.append(cycle)
    ((first, second),) = DataLoader([sample] * 2, 2, collate_fn=list)
    assert first is second
    assert [name for name in sample if first[name] is not sample[name]] == ["mixed", "pair"]
    assert (type(first["mixed"][-1][0]), type(first["pair"].box)) == (list, list)
    assert (type(first["pair"]), first["mixed"]) == (type(pair), [*tokens, ([1, 2],)])
    assert type(sample["mixed"][-1][0]) is dsm.FrozenList


def test_python_calls_do_not_grow_with_the_tokens():
    from dsm_native.torch import DataLoader

    def count_calls(length):
        samples = [{"ids": [*range(length)], "spans": [(0, 1)] * length, "box": dsm.freeze([1])}]
        with cProfile.Profile(builtins=False) as profile:
            assert list(DataLoader(samples, collate_fn=len)) == [1]
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(1)
    assert count_calls(100_000) < 50_000  # from Python 3.12, the calls of other threads count too


ELEMENTS = """
import random, warnings, torch
from dsm_native.torch import DataLoader
from values.frozen.loader_data import Labeled, Propagating, PropagatingReducing, Reducing
torch.set_num_threads(1)
warnings.simplefilter("ignore")
table = torch.arange(1_000_000.0).reshape(1000, 1000)
views = [  # and the number of their distinct elements
    (table[5], 1000), (table[:, 5], 1000), (table[:2].T, 2000), (table[5, 5], 1), (table[:0], 0),
    (table[:, 5].expand(500, 1000), 1000), (table[0, 0].expand(100_000), 1),
    (table[:, 5].unfold(0, 500, 1), 1000), (table[:, 2:5].unfold(0, 100, 2), 3000),
    (table[:99, :99].unfold(0, 19, 2).unfold(1, 19, 2), 99 * 99),
    (table.as_strided((300, 300), (2, 3), 7), 1496), (table[:100, ::2].T, 50_000),
    (torch.view_as_complex(table[0].view(500, 2)).conj().expand(200, 500), 500),
]
def label(view):
    view = view.as_subclass(Labeled)
    view.title, view.slot = "title", "slot"
    return view
def derive(view):
    return view.detach().requires_grad_().as_subclass(Labeled)
def send(samples):
    return [*DataLoader(samples, None, num_workers=1, multiprocessing_context="fork",
                        collate_fn=lambda sample: sample)]
for wrap in torch.as_tensor, torch.nn.Parameter, label, derive, lambda it: it.as_subclass(Reducing):
    samples = [wrap(view) for view, _ in views]
    for batch, sample, (view, count) in zip(send(samples), samples, views, strict=True):
        assert type(sample) is not Reducing or batch.was_reduced
        assert (type(batch), batch.requires_grad) == (type(sample), sample.requires_grad)
        assert batch.equal(view) and not batch.is_shared()
        count = view.numel() if wrap in (torch.as_tensor, torch.nn.Parameter) else count
        assert batch.untyped_storage().nbytes() == count * view.element_size(), view.shape
        assert wrap is not label or (batch.title, batch.slot) == ("title", "slot")

draw = random.Random(1)
samples = [
    table.as_strided(draw.choices(range(1, 7), k=4), draw.choices(range(20), k=4), 3)
    for _ in range(300)
]
for batch, sample in zip(send([*map(label, samples)]), samples, strict=True):
    assert batch.equal(sample) and batch.untyped_storage().nbytes() <= sample.nbytes

quantized = torch.quantize_per_tensor(table, 1, 0, torch.qint32)[5]
lazy = torch.nn.UninitializedParameter()
unsigned = table[:2].to(torch.uint16)[1]
samples = table[0].expand(20_000, -1), quantized, lazy, label(unsigned)
huge, row, still_lazy, labeled = send(samples)
assert huge.add_(1)[-1].equal(table[0] + 1)
assert row.equal(quantized) and row.untyped_storage().nbytes() == 4000
assert not row.is_shared() and type(still_lazy) is type(lazy)
assert labeled.tolist() == unsigned.tolist()

samples = [view for view, _ in views]
for batch, view in zip(send(samples), samples, strict=True):
    assert batch.stride() == view.clone().stride() or view.is_contiguous()
    assert batch.add_(1).equal(view + 1)

samples = [torch.ones(2).as_subclass(kind) for kind in (Propagating, PropagatingReducing) * 2]
for index, sample in enumerate(samples):
    sample.title, sample.requires_grad = "title", index < 2
found = [(batch.title, batch.requires_grad) for batch in send(samples)]
assert found == [("title", index < 2) for index in range(4)]

del torch.TypedStorage
assert all(batch.equal(table[1]) for batch in send([table[1], label(table[1])]))
"""


def test_a_batch_carries_only_its_own_elements():
    ended = run(ELEMENTS)
    assert ended.returncode == 0, ended.stderr


def test_attributes_remain_the_objects_of_the_caller():
    ended = run("""
import copy, multiprocessing, pickle, pytest, torch
from dsm_native.torch import DataLoader
fork, samples = multiprocessing.get_context("fork"), [torch.ones(2)] * 2
loader = DataLoader(samples, num_workers=1, collate_fn=torch.stack, worker_init_fn=int)
assert loader.dataset is samples and loader.collate_fn is torch.stack
assert loader.worker_init_fn is int
assert loader.multiprocessing_context == None and not loader.multiprocessing_context
assert DataLoader(samples, multiprocessing_context=loader.multiprocessing_context).num_workers == 0
assert DataLoader(samples).multiprocessing_context is None
assert multiprocessing.get_start_method(allow_none=True) is None
with pytest.raises(ValueError, match="valid start method"):
    loader.multiprocessing_context = "clone"
loader.multiprocessing_context, loader.collate_fn = "fork", torch.cat
context = loader.multiprocessing_context
assert context == fork and isinstance(context, type(fork)) and context.get_start_method() == "fork"
assert pickle.dumps(context, 0).startswith(b"cdsm_native.torch._workers\\nContext")  # permanent
plain = torch.utils.data.DataLoader(samples, num_workers=1, collate_fn=torch.cat,
                                    multiprocessing_context=context)
for one in loader, plain:
    for other in one, copy.deepcopy(one), pickle.loads(pickle.dumps(one)):
        assert [(batch.shape, batch.is_shared()) for batch in other] == [((2,), False)] * 2
""")
    assert ended.returncode == 0, ended.stderr


@pytest.mark.skipif(not importlib.util.find_spec("accelerate"), reason="needs accelerate")
def test_a_loader_that_accelerate_has_prepared_runs_in_a_default_container():
    source = """if True:
        import os, resource
        os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
        import logging, multiprocessing, accelerate, torch, dsm_native as dsm
        from dsm_native.torch import DataLoader
        logging.getLogger("accelerate").setLevel("ERROR")  # it warns of some kernels
        multiprocessing.set_start_method("fork")
        torch.set_num_threads(1)
        images, box = dsm.freeze(torch.full((4, 5_000_000), 200.0)), dsm.freeze([1])
        class Images:
            def __len__(self):
                return 4
            def __getitem__(self, index):
                return images[index].div_(2), box
        def collate(samples):
            samples[0][1].append(2)
            return torch.utils.data.default_collate([image for image, _ in samples])
        accelerator = accelerate.Accelerator(cpu=True)
        loader = accelerator.prepare(DataLoader(Images(), 4, num_workers=1, collate_fn=collate))
        assert not isinstance(loader, DataLoader)
        for epoch in loader, accelerator.skip_first_batches(loader, 0):
            assert [(batch.is_shared(), batch.max()) for batch in epoch] == [(False, 100)]
    """
    assert run_in_small_shm(source) == ""


LARGE_BATCHES = """
import numpy, torch
from dsm_native.torch import DataLoader

samples = [{"image": numpy.full((3, 96, 96), n, "f4"), "id": n} for n in range(100)]
retained = []

def collate_and_retain(samples):
    assert all(batch["image"][0].min() == batch["id"][0] for batch in retained)
    retained.append(torch.utils.data.default_collate(samples))
    return retained[-1]

for collate in (None, collate_and_retain):
    options = {"collate_fn": collate, "multiprocessing_context": "fork"}
    loader = DataLoader(samples, 8, num_workers=2, **options)
    some = []
    for number, batch in enumerate(loader):
        assert batch["image"].equal(batch["id"].view(-1, 1, 1, 1).expand(-1, 3, 96, 96).float())
        batch["image"].fill_(-number)
        some += [(number, batch["image"])] * (number % 3 == 0)
    assert all(image.eq(-number).all() for number, image in some)
    print(len(some))
"""


def test_large_batches_belong_to_the_loop_even_if_the_collate_fn_retains_them():
    ran = run(LARGE_BATCHES)
    assert ran.stdout == "5\n5\n", ran.stderr
