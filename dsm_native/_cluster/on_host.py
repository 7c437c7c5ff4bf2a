"""`dsm.current()`, which on a host must not pass for the program's application of etcd."""

from __future__ import annotations

from typing import Any, NoReturn

from dsm_native._base.workers import worker_defaults
from dsm_native._store import attached
from dsm_native._stored import stably_named
from dsm_native.exceptions import UsageError

# The members that create or open an object which other hosts would not see.
_OBJECTS = frozenset({
    "actor", "array", "atomic", "barrier", "cache", "channel", "clock", "condition", "counter",
    "default", "event", "lock", "queue", "region", "semaphore", "session", "stream", "transact",
    "transaction",
})  # fmt: skip


@stably_named
class _WithoutObjects:
    """A host's cluster, for tasks, inspection and `isinstance`."""

    def __init__(self, cluster: Any, application: str) -> None:
        vars(self).update(_cluster=cluster, _application=application)

    def _refuse(self, what: str) -> NoReturn:
        raise UsageError(
            f"cannot use dsm.current(){what} on a host: the program has the application "
            f"{self._application} open, but the object would belong to this host alone; pass the "
            "application to the task or use its global, and use its .host for the objects of "
            "this host"
        )

    def __getattr__(self, name: str) -> Any:
        return self._refuse(f".{name}") if name in _OBJECTS else getattr(self._cluster, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._cluster, name, value)

    def _refuse_item(self, *_: Any) -> NoReturn:
        self._refuse("[key]")

    __getitem__ = __setitem__ = __delitem__ = __contains__ = _refuse_item

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._cluster)

    def __enter__(self) -> _WithoutObjects:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing, because a task cannot close its node's cluster."""

    def __repr__(self) -> str:
        return repr(self._cluster)

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        return _WithoutObjects, (self._cluster, self._application)


def find_current() -> Any:
    """Return the result of `dsm.current()`."""
    cluster, application = attached.require_own(), worker_defaults.get_application()
    return _WithoutObjects(cluster, application) if application else cluster
