from typing import Self

from typing_extensions import disjoint_base

from dsm_native._native.cluster.handle import Handle

SEEN: str
RECORD_BYTES_MAX: int
HELLO: int
SETTING: int
DEFINE: int
FORGET: int
RESULT: int
ERROR: int
REFUSED: int
ENDED: int
LOST: int
PLAIN: int
PICKLE: int
ITEM_PICKLE: int
CALL: int
SPLIT_PICKLE: int
SPLIT_CALL: int
ARRAY: int
CALL_ARRAYS: int

@disjoint_base
class Mailbox:
    def __new__(cls, handle: Handle, node: int, *_: object) -> Self: ...
    @property
    def handle(self) -> Handle: ...
    @property
    def node(self) -> int: ...
    def traced(self, since: int) -> tuple[int, list[tuple[str, float, float, float, bool]]]: ...
    def wake(self) -> None: ...
    def claimed(self) -> list[tuple[int, int, float]]: ...
    def is_busy(self) -> bool: ...
    def counts(self) -> tuple[int, float, int, int]: ...

def progress(handle: Handle) -> dict[int, tuple[int, int]]: ...
def plain(handle: Handle, value: object) -> bool: ...
