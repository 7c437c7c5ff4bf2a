from collections.abc import Iterable
from typing import NamedTuple

from typing_extensions import disjoint_base

KINDS: tuple[str, ...]
OUTCOMES: tuple[str, ...]

class Ballot(NamedTuple):
    counter: int
    node: int
    incarnation: int

class Config(NamedTuple):
    prepare_nodes: frozenset[int]
    accept_nodes: frozenset[int]
    prepare_quorum: int
    accept_quorum: int

NO_BALLOT: Ballot

_Ballot = Ballot | tuple[int, int, int]

def majority(nodes: Iterable[int]) -> Config: ...

@disjoint_base
class PaxosMessage:
    def __init__(
        self,
        source: int,
        target: int,
        kind: str,
        key: int,
        ballot: _Ballot,
        *,
        value: bytes | None = None,
        accepted: _Ballot = ...,
        following: _Ballot = ...,
    ) -> None: ...
    @property
    def source(self) -> int: ...
    @property
    def target(self) -> int: ...
    @property
    def kind(self) -> str: ...
    @property
    def key(self) -> int: ...
    @property
    def ballot(self) -> Ballot: ...
    @property
    def accepted(self) -> Ballot: ...
    @property
    def next(self) -> Ballot: ...
    @property
    def value(self) -> bytes | None: ...

_Sent = tuple[tuple[PaxosMessage, ...], tuple[PaxosMessage, ...]]
_Acceptor = tuple[Ballot, Ballot, bytes | None]

@disjoint_base
class _Machine:
    @property
    def persist(self) -> bool: ...
    @property
    def change_wanted(self) -> bool: ...
    @property
    def outcome(self) -> str: ...

@disjoint_base
class Identity:
    def __init__(self, node: int, incarnation: int, counter: int = 0) -> None: ...
    @property
    def durable(self) -> tuple[int, int]: ...

@disjoint_base
class Acceptor(_Machine):
    def __init__(self, node: int, durable: _Acceptor | None = None) -> None: ...
    @property
    def durable(self) -> _Acceptor | None: ...
    def receive(self, message: PaxosMessage) -> _Sent: ...

@disjoint_base
class Options:
    def __init__(
        self, *, resend_us: int = 50_000, backoff_us: int = 20_000, seed: int = 0
    ) -> None: ...

@disjoint_base
class Register(_Machine):
    def __init__(
        self, key: int, nodes: Iterable[int] | Config, identity: Identity, options: Options
    ) -> None: ...
    @property
    def key(self) -> int: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def busy(self) -> bool: ...
    @property
    def stable(self) -> bool: ...
    def begin(self, now: int, deadline: int, repeatable: bool = False) -> _Sent: ...
    def change(self, value: bytes | None, now: int) -> _Sent: ...
    def receive(self, message: PaxosMessage, now: int) -> _Sent: ...
    def tick(self, now: int) -> _Sent: ...
