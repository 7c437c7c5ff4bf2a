from typing import final

from dsm_native._native.arrays.array import ArrayMap

@final
class Registration:
    """Keeps a named semaphore registered with an array until it is closed or collected."""

    @property
    def name(self) -> str: ...
    def close(self) -> None: ...

def register_notifier(mapping: ArrayMap) -> Registration | None: ...
