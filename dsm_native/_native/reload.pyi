from collections.abc import Iterable
from typing import Any, Self

from typing_extensions import Buffer, disjoint_base

from dsm_native._native.handle import Handle

SKIPPED: int

def place_of(key: Any, region: int, seed: int, stripes: int) -> tuple[int, int, int, bytes]: ...
def seed_of(handle: Handle) -> int: ...
def key_of(kind: int, encoded: bytes) -> Any: ...
def value_of(codec: int, encoded: bytearray) -> Any: ...

@disjoint_base
class Reloader:
    """Puts records back into a cluster. replicas: of each region, by index; 0: no such region.

    lost_only: into a cluster that lives, and there only what it has lost; else into a new one.
    `refused`: the latest error came of the cluster and not of the record.
    """

    objects: int
    value_bytes: int
    refused: bool
    def __new__(
        cls,
        handle: Handle,
        replicas: Iterable[int],
        lost_only: bool = False,
        absent_only: bool = False,
    ) -> Self: ...
    def put(self, stripe: int, payload: Buffer, marks: bytearray | None = None) -> None: ...
    def put_value(
        self, stripe: int, head: Buffer, value: Buffer, marks: bytearray | None = None
    ) -> None: ...
    def raise_generations(self, generations: Buffer) -> None: ...
