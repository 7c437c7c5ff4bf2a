"""The variables and the directory that initializers have set, which their worker retains.

The tasks of the initializer's executor get both. The program's other tasks get the variables too,
because one of them may load the library that reads `CUDA_VISIBLE_DEVICES`. For those, a later
change by the submitter wins. Other programs get nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container, Iterator
from typing import NamedTuple

from dsm_native._tasks.nodes.surroundings import Place, Surroundings, read_place


class _Changes(NamedTuple):
    program: int
    directory: bytes | None
    variables: dict[bytes, tuple[bytes | None, bytes | None]]  # the submitter's value, and the new


class InitializedPlaces:
    """The changes of a worker's initializers, by key. Any thread may use it.

    Args:
        live: The keys of the initializers that still have an executor. Negative keys always do.
    """

    def __init__(self, live: Container[int]) -> None:
        self._live = live
        self._changes: dict[int, _Changes] = {}

    @contextlib.contextmanager
    def recording(self, key: int, surroundings: Surroundings) -> Iterator[None]:
        """Record the changes of the initializer that runs in the block."""
        directory, old = read_place().directory, surroundings.place.variables
        self._changes = {
            known: changes
            for known, changes in self._changes.copy().items()
            if known != key and (known < 0 or known in self._live)
        }
        yield
        now = read_place()
        names = {name for name, _ in old.items() ^ now.variables.items()}
        self._changes[key] = _Changes(
            surroundings.environment.main.process,
            None if now.directory == directory else now.directory,
            {name: (old.get(name), now.variables.get(name)) for name in names},
        )

    def find_place(self, surroundings: Surroundings, initializer: int, is_nested: bool) -> Place:
        """Return the place of a task. `initializer` is the key of its executor's, or 0."""
        if not self._changes:
            return surroundings.place
        directory, sent = surroundings.place
        variables: dict[bytes, bytes | None] = {**sent}
        # The task's own initializer is last.
        for key, changes in sorted(self._changes.copy().items(), key=lambda x: x[0] == initializer):
            is_live = key < 0 or key in self._live
            if is_live and key == initializer:
                directory = changes.directory or directory
            elif not is_live or changes.program != surroundings.environment.main.process:
                continue
            for name, (old, new) in changes.variables.items():
                if key == initializer or is_nested or sent.get(name) == old:
                    variables[name] = new
        return Place(directory, {name: one for name, one in variables.items() if one is not None})
