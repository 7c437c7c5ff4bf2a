"""The object of the actor tests. Its module imports little, so that an actor starts quickly."""

import asyncio
import os
import time

import dsm_native as dsm


class Journal:
    def __init__(self, label="journal"):
        self.entries = []
        self.cluster = dsm.current()
        self.cluster.default.add(f"{label} constructed")
        while f"{label} waits" in self.cluster:
            time.sleep(0.01)
        if f"{label} fails" in self.cluster:
            raise OSError("no model file")

    def add(self, entry):
        self.entries.append(entry)
        return len(self.entries)

    def take(self):
        entries, self.entries = self.entries, []
        return entries

    def hold(self, label):
        while label not in self.cluster:
            time.sleep(0.01)

    def echo(self, *args, **kwargs):
        return args, kwargs

    def pid(self):
        return os.getpid()

    async def later(self, value):
        await asyncio.sleep(0)
        return value

    @dsm.batched(4)
    def scale(self, values, factors=2, *, offsets=0):
        self.entries.append(values)
        return [
            value * factor + offset if value >= 0 else ValueError("negative")
            for value, factor, offset in zip(values, factors, offsets, strict=True)
        ]

    @dsm.batched(4)
    async def first(self, values):
        return await self.later(values[0])

    @dsm.batched(4)
    def hold_all(self, labels):
        self.cluster["holding"] = len(labels)
        return [self.hold(label) for label in labels]

    def __call__(self, array):
        array += 1
        return array
