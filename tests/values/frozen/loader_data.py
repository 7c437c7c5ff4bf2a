"""Data sets for the tests of the PyTorch loader. Spawned workers import them."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch.utils import data

import dsm_native as dsm


class Samples(data.Dataset):
    def __init__(self, notes):
        self.notes = notes

    def __len__(self):
        return 10

    def __getitem__(self, index):
        return {
            "image": torch.rand(80, 80).T, "bf": torch.rand(()).bfloat16(), "no": torch.ones(0, 2),
            "random": (random.random(), np.random.rand(2)), "note": self.notes[index],
        }  # fmt: skip


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(torch.rand(5 + data.get_worker_info().id, 3))


def collate_oddly(samples):
    images = data.default_collate(samples)["image"]
    return images.mT, images.to_sparse(), torch.nn.Parameter(images[0]), len(samples)


class Record:
    def __init__(self, image):
        self.image = image


class Halving(data.Dataset):
    """Halves one image of each source in place. A callable source is opened in the worker."""

    def __init__(self, sources, counts):
        self.sources, self.counts = sources, counts

    def __len__(self):
        return 3

    def __getitem__(self, index):
        torch.from_numpy(self.counts)[index] += 1
        sample = {}
        for name, source in self.sources.items():
            if callable(source):
                source = self.sources[name] = source()
            sample[name] = halve(source, index)
        return sample


def find_image(source, index):
    item = source[index]
    return item["image"] if isinstance(item, dict) else getattr(item, "image", item)


def halve(source, index):
    image = torch.as_tensor(find_image(source, index)).div_(2)
    return source[index] if isinstance(source[index], dict) else image  # a view is thawed later


def view_images(name):
    return dsm.open(name).region("images").view("all")


class Labeled(torch.Tensor):
    __slots__ = ("slot",)


class Reducing(torch.Tensor):
    def __reduce_ex__(self, protocol):
        self.was_reduced = True
        return super().__reduce_ex__(protocol)


class Propagating(torch.Tensor):
    """Passes its title to the result of each operation."""

    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        result = super().__torch_function__(function, types, args, kwargs)
        if isinstance(result, cls):
            result.title = args[0].title
        return result


class PropagatingReducing(Propagating):
    def __reduce_ex__(self, protocol):
        return super().__reduce_ex__(protocol)
