"""Gives each worker its own state of the global generators of `random`, numpy and PyTorch.

A worker's seed for a library depends on the program's state of that library, on the number of the
pool and on the number of the worker. The program's own generators never change.

An initializer runs before the reseeding, so a model that it builds is the same in all workers. A
generator that it has seeded keeps that state. To distinguish seeding from drawing, `Marks` changes
parts of the state that affect no number, and that only seeding resets.
"""

from __future__ import annotations

import itertools
import sys
from _blake2 import blake2b
from collections.abc import Callable, Container
from importlib import import_module
from posix import urandom

from dsm_native._native import upstream

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

RANDOM, NUMPY, TORCH = LIBRARIES = "random", "numpy.random", "torch"
_TORCH_MARK = 1 << 62  # in the seed that PyTorch stores beside its state
_SEARCH_BLOCKS, _BLOCK_DRAWS = 1024, 1 << 16  # more draws of an initializer count as seeding

Seeds = dict[str, int]  # by library. One that is absent gets its seed from the operating system.

_pools = itertools.count()


def derive_seeds() -> Seeds:
    """Return the seeds of a new pool."""
    states: dict[str, Any] = {}
    if random := upstream.find_imported(RANDOM):
        states[RANDOM] = hash(random.getstate()[1])
    if (numpy := upstream.find_imported(NUMPY)) and _is_seeded(numpy):
        state = numpy.get_state(legacy=False)["state"]
        states[NUMPY] = [one if type(one) is int else one.tolist() for one in state.values()]
    if torch := upstream.find_imported(TORCH):
        states[TORCH] = torch.default_generator.get_state().tolist()
    return vary_seeds(states, next(_pools))


def vary_seeds(seeds: dict[str, Any], *parts: int) -> Seeds:
    """Return unrelated seeds for each combination of `parts`."""
    return {
        name: int.from_bytes(blake2b(repr((seed, parts)).encode(), digest_size=16).digest())
        for name, seed in seeds.items()
    }


def import_seeded(seeds: Seeds) -> None:
    """Import numpy's generator if the program has seeded it. numpy defers that until a draw."""
    if NUMPY in seeds:
        import_module(NUMPY)


def reseed(seeds: Seeds, number: int, spared: Container[str] = ()) -> None:
    """Seed the generators of the imported libraries in place, for the worker with this number."""
    for name in LIBRARIES:
        if name not in spared and (library := upstream.find_imported(name)):
            # PyTorch uses 32 bits of a seed. Consecutive seeds cannot collide within a pool.
            seed = (seeds.get(name) or int.from_bytes(urandom(16))) + number
            if name == RANDOM:
                library.seed(seed)
            elif name == NUMPY:
                library.seed([seed >> shift & 0xFFFF_FFFF for shift in range(0, 128, 32)])
            else:
                library.manual_seed(seed % (1 << 63))


def _is_seeded(numpy: Any) -> bool:
    # `seed` makes the default generator forget its sequence. Only a program installs another kind.
    bits = numpy.get_bit_generator()
    return type(bits) is not numpy.MT19937 or bits.seed_seq is None


class Marks:
    """Marks the imported generators before an initializer, without changing their next numbers."""

    def __init__(self) -> None:
        self._marks: dict[str, Any] = {}
        if random := upstream.find_imported(RANDOM):
            version, (first, *words), gauss = random.getstate()
            random.setstate((version, (first ^ 1, *words), gauss))  # only its top bit is used again
            self._marks[RANDOM] = random.getstate()
        if numpy := upstream.find_imported(NUMPY):
            state = numpy.get_state(legacy=False)
            if type(numpy.get_bit_generator()) is numpy.MT19937:
                numpy.set_bit_generator(numpy.MT19937(0))
                numpy.set_state(state)
            self._marks[NUMPY] = numpy.get_bit_generator(), numpy.get_bit_generator().state
        if torch := upstream.find_imported(TORCH):
            self._marks[TORCH] = _mark_torch(torch)

    def list_seeded(self) -> set[str]:
        """Return the libraries that the initializer has seeded or has imported."""
        checks: dict[str, Callable[[Any, Any], bool]] = {
            RANDOM: lambda random, state: random.getstate() == state,
            NUMPY: _has_only_drawn,
            TORCH: lambda torch, seed: torch.initial_seed() == seed,
        }
        return {
            name
            for name in LIBRARIES
            if (library := upstream.find_imported(name))
            and not (name in self._marks and checks[name](library, self._marks[name]))
        }


def _mark_torch(torch: Any) -> int:
    generator = torch.default_generator
    state, seed = generator.get_state(), generator.initial_seed() ^ _TORCH_MARK
    for index, byte in enumerate(seed.to_bytes(8, sys.byteorder)):
        state[index] = byte
    generator.set_state(state)
    return int(generator.initial_seed())


def _has_only_drawn(numpy: Any, mark: tuple[Any, Any]) -> bool:
    """Return whether the present state follows from the marked one, unlike one of `set_state`."""
    bits, state = mark
    if numpy.get_bit_generator() is not bits or bits.seed_seq is None:
        return False
    earlier, present = type(bits)(0), type(bits)(0)
    earlier.state, present.state = state, bits.state
    upcoming, tail = present.random_raw(4).tobytes(), earlier.random_raw(4).tobytes()
    for _ in range(_SEARCH_BLOCKS):
        if upcoming in tail:
            return True
        tail = tail[-len(upcoming) :] + earlier.random_raw(_BLOCK_DRAWS).tobytes()
    return False
