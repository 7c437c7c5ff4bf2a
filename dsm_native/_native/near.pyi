from typing import Any, final

from typing_extensions import disjoint_base

from dsm_native._native.region import RegionCore

@final
class Copy: ...

@disjoint_base
class NearReader(RegionCore):
    hits: int
    idle: bool  # this process has neither read nor put anything yet
    live: bool
    reads: dict[Any, int] | None
    def at_hand(self, key: Any) -> Any: ...
    def has_copy(self, key: Any) -> bool: ...
    def keep_near(self, key: Any, value: Any, version: int, fresh: float) -> None: ...

class Skimmer(RegionCore): ...

@disjoint_base
class Calls:
    def found(self, arguments: tuple[Any, ...], /) -> Any: ...
    def learn(self, cache: NearReader, arguments: tuple[Any, ...], key: str) -> None: ...
