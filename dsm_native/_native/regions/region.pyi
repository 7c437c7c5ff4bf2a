from collections.abc import Iterable, Mapping
from typing import Any

from dsm_native._native.parsing import Count, Duration
from dsm_native._native.regions.reader import RegionReader

class RegionCore(RegionReader):
    def put(
        self,
        key: Any,
        value: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int: ...
    def put_many(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None: ...
    def delete(
        self,
        key: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int: ...
    def add(
        self,
        key: Any,
        delta: Count = 1,
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int: ...
    def lock(self, key: Any) -> Any: ...
    def __setitem__(self, key: Any, value: Any, /) -> None: ...
    def __delitem__(self, key: Any, /) -> None: ...
