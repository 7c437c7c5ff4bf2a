"""Train a small classifier on batches of 128 images, which two workers crop and convert.

A worker stacks each batch of 77 MB directly into shared memory, and the loop uses it there.
"""

import os

import numpy as np
import torch

from dsm_native.torch import DataLoader  # before: from torch.utils.data import DataLoader

CLASSES, IMAGES, EPOCHS = 3, 2560, 2


class Photos:
    """Noisy pictures, whose class is their strongest color."""

    def __init__(self):
        self.pixels = np.random.default_rng(0).integers(0, 200, (48, 3, 256, 256), "u1")
        for number, photo in enumerate(self.pixels):
            photo[number % CLASSES] += 50

    def __len__(self):
        return IMAGES

    def __getitem__(self, index):
        top, left = torch.randint(32, (2,)).tolist()
        crop = self.pixels[index % len(self.pixels), :, top : top + 224, left : left + 224]
        return torch.from_numpy(crop).float().div_(255), index % len(self.pixels) % CLASSES


if __name__ == "__main__":
    torch.manual_seed(0)
    layers = torch.nn.Conv2d(3, 8, 3, stride=8), torch.nn.BatchNorm2d(8), torch.nn.ReLU()
    head = torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten(), torch.nn.Linear(8, CLASSES)
    model = torch.nn.Sequential(*layers, *head)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    workers = min(2, len(os.sched_getaffinity(0)))
    loader = DataLoader(Photos(), batch_size=128, shuffle=True, num_workers=workers)
    for _ in range(EPOCHS):
        correct = 0
        for images, labels in loader:
            scores = model(images)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(scores, labels).backward()
            optimizer.step()
            correct += (scores.argmax(1) == labels).sum().item()
    print(f"accuracy in the last epoch: {correct / IMAGES:.0%}")
