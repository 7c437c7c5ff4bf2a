from typing import Self

from typing_extensions import disjoint_base

@disjoint_base
class Spool:
    def __new__(cls, descriptor: int, start: int) -> Self: ...

def reuse_heap_blocks(size: int) -> None: ...
def open_memory_file() -> int: ...
