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

    def __call__(self, array):
        array += 1
        return array
