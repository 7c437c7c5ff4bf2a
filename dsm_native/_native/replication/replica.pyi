from collections.abc import Iterable, Mapping
from typing import Any

from typing_extensions import disjoint_base

from dsm_native._native.parsing import Count, Duration
from dsm_native._native.replication.replica_reader import ReplicaReader

class UnappliedWriteError(Exception): ...

@disjoint_base
class ReplicaCore(ReplicaReader):
    def _await_posted(self, timeout: Duration | None = None) -> None: ...
    @property
    def _posted_count(self) -> int: ...
    def _start_posting(self, other: ReplicaReader) -> None: ...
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
    def _delete_at_home(
        self, key: Any, if_version: Count | None, timeout: Duration | None, consistency: str | None
    ) -> int: ...
    @property
    def _is_usable(self) -> bool: ...
    def add(
        self,
        key: Any,
        delta: Count = 1,
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int: ...
    def __setitem__(self, key: Any, value: Any, /) -> None: ...
    def __delitem__(self, key: Any, /) -> None: ...
    def _needs_handover(self) -> bool: ...
    def _encode_write(self, key: Any, value: Any, removes: bool = False) -> bytes: ...
    @staticmethod
    def _decode_write(write: bytes) -> Any: ...
    def _prepare_commit(
        self,
        writes: bytes,
        number: int,
        words: int,
        place: int,
        blocking: bool,
        timeout: float | None,
    ) -> int: ...
