"""Makes a write depend on the locks that its thread holds.

A lock is a lease, which can expire unnoticed. Each write therefore asks etcd to check that the keys
of those locks are still the ones that the thread has created.

An awaited write runs in another thread, and depends on the locks of the loop's thread at its call.
Another coroutine may release one of them meanwhile. That lock then no longer counts.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple

from dsm_native._etcd.gateway import UNCHANGED
from dsm_native._etcd.keyspace import range_request, version_condition, versions_of
from dsm_native.exceptions import NotOwnerError

Message = dict[str, Any]


class Hold(NamedTuple):
    """One acquisition of a lock. Its key never changes, so `revision` is also the key's version."""

    lease: str
    revision: int
    depth: int
    label: str


_Holds = dict[str, Hold]  # by etcd key
# The current holds of the thread that awaits a write, and those at its call.
_awaited: ContextVar[tuple[_Holds, _Holds] | None] = ContextVar("awaited", default=None)


class Fences(threading.local):
    """The locks of one application that the calling thread holds."""

    def __init__(self) -> None:
        self.holds: _Holds = {}

    @contextlib.contextmanager
    def share_with_calls(self) -> Iterator[None]:
        """Apply this thread's locks to the calls that the block submits to other threads."""
        token = _awaited.set((self.holds, self.holds.copy()))
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):  # the collector closes an abandoned coroutine
                _awaited.reset(token)

    def commit(self, request: Message, send: Callable[[Message], Message]) -> Message:
        """Return the reply of `send` for a transaction, unless a lock is lost.

        Raises:
            NotOwnerError: If a lock is lost. Nothing was changed.
        """
        current, at_call = _awaited.get() or (self.holds, self.holds)
        while holds := {key: one for key, one in at_call.items() if _is_held(current, key, one)}:
            conditions = [version_condition(key, hold.revision) for key, hold in holds.items()]
            compare = [*request.get("compare", ()), *conditions]
            failure = [*request.get("failure", ()), *map(range_request, holds)]
            reply = send({**request, "compare": compare, "failure": failure})
            if reply.get("succeeded"):
                return reply
            found = zip(holds.items(), versions_of(reply)[-len(holds) :], strict=True)
            lost = [(key, hold) for (key, hold), version in found if version != hold.revision]
            if not lost:
                del reply["responses"][-len(holds) :]
                return reply
            for key, hold in lost:
                if _is_held(current, key, hold):
                    raise NotOwnerError(
                        f"cannot write to etcd: {hold.label} is no longer held, because its lease "
                        f"has ended. {UNCHANGED}; leave the lock, and acquire it again"
                    )
        return send(request)


def _is_held(holds: _Holds, key: str, hold: Hold) -> bool:
    return (found := holds.get(key)) is not None and found.revision == hold.revision
