"""Named counters in etcd. A counter is one key, which is absent while the value is 0."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._etcd.contention import Turnstile, pace_attempts
from dsm_native._etcd.keyspace import (
    delete_request,
    from_base64,
    object_prefix,
    put_request,
    revision_of,
    to_base64,
    version_condition,
)
from dsm_native._native.parsing import Count
from dsm_native._native.regions.mapping_arguments import plain_amount
from dsm_native._store.regions.counters import add_to_counter, fits_counter
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._etcd.application import Application


class EtcdCounter:
    """A signed 64-bit counter for all machines, like `Counter`. Created by `Application.counter`.

    Each change is applied exactly once, even if a member of etcd dies during the call.

    Attributes:
        name: The counter's name.
    """

    def __init__(self, application: Application, name: str) -> None:
        self._application, self.name = application, name
        self._key = to_base64(object_prefix(application._prefix, "counter", name))

    def _read(self) -> tuple[int, int]:
        """Return the value and its version."""
        reply = self._application._gateway.read("/v3/kv/range", {"key": self._key})
        pairs = reply.get("kvs")
        version = int(pairs[0]["mod_revision"]) if pairs else 0
        self._application._observe(version or revision_of(reply))
        return int(from_base64(pairs[0]["value"])) if pairs else 0, version

    def _update(self, function: Callable[[int], int]) -> int:
        """Replace the value with `function(value)`, and return the previous value."""
        with self._application._share(self._key, Turnstile).enter():
            for _ in pace_attempts():
                previous, version = self._read()
                value = function(previous)
                write = (
                    put_request(self._key, b"%d" % value) if value else delete_request(self._key)
                )
                request = {"compare": [version_condition(self._key, version)], "success": [write]}
                if self._application._write(request).get("succeeded"):
                    break
        return previous

    def add(self, delta: Count = 1) -> int:
        """Add to the counter atomically.

        Args:
            delta: The amount to add. Defaults to 1.

        Returns:
            The new value.

        Raises:
            CounterOverflowError: If the sum leaves the signed 64-bit range. Nothing was changed.
            UsageError: If the amount is not a signed 64-bit int.
        """
        amount = self._check("add to", plain_amount(delta))
        return self._update(lambda value: add_to_counter(self.name, value, amount)) + amount

    def get(self) -> int:
        """Return the counter's value."""
        return self._read()[0]

    def reset(self, value: Count = 0) -> int:
        """Set the counter atomically.

        Args:
            value: The new value.

        Returns:
            The previous value.

        Raises:
            UsageError: If `value` is not a signed 64-bit int.
        """
        number = self._check("reset", plain_amount(value))
        return self._update(lambda _: number)

    def delete(self) -> None:
        """Remove the counter from etcd. All of its handles then start at 0."""
        self._application._write({"success": [delete_request(self._key)]})

    def _check(self, operation: str, number: object) -> int:
        if not isinstance(number, int) or not fits_counter(int(number)):
            raise UsageError(
                f"cannot {operation} counter {self.name!r}: pass a signed 64-bit int, "
                f"not {number!r}"
            )
        return int(number)

    def __repr__(self) -> str:
        return f"<EtcdCounter {self.name!r} of {self._application.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return EtcdCounter, (self._application, self.name)
