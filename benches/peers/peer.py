"""The interface that a store implements to be measured.

An adapter provides loops. `get_each` and `put_each` contain the `for` statement and hold the
store's bound method in a local variable, so the adapter adds no Python call per operation.
`single_get` and `single_put` serve for timing individual operations, where some stores need a
wrapper. Adapters copy nothing, cache nothing and are used by one thread.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable


class PeerAbsentError(Exception):
    """The store cannot be measured here; the message is the reason to print."""


class Peer(ABC):
    """An opened store. `key_kind` is the type of key that it takes without conversion."""

    key_kind: type = str
    note: str = ""

    @abstractmethod
    def load(self, keys: Iterable, value: bytes) -> None:
        """Store `value` under every key, untimed."""

    @abstractmethod
    def get_each(self, keys: Iterable) -> None:
        """Read every key, one operation per key."""

    @abstractmethod
    def put_each(self, keys: Iterable, value: bytes) -> None:
        """Overwrite every key, one operation per key."""

    @abstractmethod
    def single_get(self) -> Callable:
        """The cheapest callable that reads one key."""

    @abstractmethod
    def single_put(self) -> Callable:
        """The cheapest callable that writes one key and one value."""

    @abstractmethod
    def close(self) -> None:
        """Stop what was started and remove what was written."""

    def __enter__(self) -> "Peer":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
