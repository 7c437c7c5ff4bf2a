"""The keys of a queue in etcd, and the transactions on them. No call here waits for an item.

    item:N              the Nth item, until it is consumed
    state:settings      "MAXSIZE ACKNOWLEDGE"
    state:tail          written once per item that is put, so etcd's count of writes is the next N
    state:head          written once per item that is delivered for the first time
    state:done          written once per finished item
    state:taken:SLOT    stands for an item before the head that is not consumed yet
    state:holder:SLOT   exists while a consumer has that item, and has the lease of its process

An item that is taken and has no holder is delivered again. Each step is one transaction, so a kill
leaves nothing to repair. A get without acknowledgement also claims the item before it deletes it,
so that a lost reply cannot lose the item.

Consumers do not conflict while enough items wait. Each advances the head if it is before the tail,
and learns its N from the reply. Its key "taken" is therefore empty at first, and holds
"N DELIVERIES" once the item is requeued. The empty keys, in the order of their creation, stand for
the first items that no key names. That recovers N after a kill or a lost reply.

etcd visits every key of a range, whatever the limit, and also the deleted ones until a compaction.
Items are therefore addressed by number, and a process reuses its slots.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from posix import urandom
from typing import TYPE_CHECKING, Any

from dsm_native._etcd.contention import Turnstile, pace_attempts
from dsm_native._etcd.expiry import Pair, list_pairs
from dsm_native._etcd.gateway import GoneError
from dsm_native._etcd.keyspace import (
    delete_request,
    from_base64,
    prefix_range,
    put_request,
    range_request,
    revision_of,
    to_base64,
    version_condition,
)
from dsm_native._store.sync.locks import agree
from dsm_native.exceptions import NotOwnerError, UsageError

if TYPE_CHECKING:
    from dsm_native._etcd.application import Application

SETTINGS, TAIL, HEAD, DONE = "state:settings", "state:tail", "state:head", "state:done"
TAKEN, HOLDER = "state:taken:", "state:holder:"


@dataclass
class QueueState:
    """A queue's settings and counts at one revision."""

    revision: int
    returned: int  # items that are taken and have no holder
    created: int = 0  # the revision that created the queue, or 0 if it does not exist
    settings_version: int = 0
    maxsize: int = 0
    acknowledge: bool = False
    tail: int = 0
    head: int = 0
    done: int = 0

    @property
    def waiting(self) -> int:
        """The number of items that a consumer can take."""
        return self.tail - self.head + self.returned

    def has_item(self) -> bool:
        """Return whether a get would succeed."""
        return self.waiting > 0

    def has_space(self) -> bool:
        """Return whether a put would succeed. As in shared memory, requeued items do not count."""
        return not 0 < self.maxsize <= self.tail - self.head

    def is_finished(self) -> bool:
        """Return whether all items are done."""
        return self.done >= self.tail


@dataclass
class Claim:
    """One delivery of an item to this process."""

    slot: str
    number: int
    deliveries: int
    version: int  # of the slot's key "taken"
    queue_created: int
    token: bytes = field(default_factory=lambda: urandom(8).hex().encode())
    data: bytes = b""


class QueueStore:
    """One process's access to one queue. Any thread may call the methods."""

    def __init__(self, application: Application, name: str, prefix: bytes) -> None:
        self._application, self._name, self._prefix = application, name, prefix
        self.gateway = application._gateway
        self.state_range = self._range("state:")
        self.written_revision = 0  # of a recent put or claim by this process
        self._producers, self._consumers = Turnstile(), Turnstile()
        self._returned: list[Claim] = []  # from the latest listing, the oldest item last

    def _key(self, suffix: str) -> str:
        return to_base64(self._prefix + suffix.encode())

    def _item_key(self, number: int) -> str:
        return self._key(f"item:{number:019}")

    def _range(self, suffix: str) -> dict[str, Any]:
        return prefix_range(self._prefix + suffix.encode())

    def _suffix(self, pair: Pair) -> str:
        return from_base64(pair["key"])[len(self._prefix) :].decode()

    def _compare_count(self, suffix: str, result: str, count: int) -> dict[str, Any]:
        return {"key": self._key(suffix), "target": "VERSION", "result": result, "version": count}

    def _compare_creation(self, revision: int) -> dict[str, Any]:
        key = self._key(SETTINGS)
        return {"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": str(revision)}

    def _commit(self, conditions: list[Any], writes: list[Any]) -> bool:
        reply = self._application._commit({"compare": conditions, "success": writes})
        return bool(reply.get("succeeded"))

    # ---- state ---------------------------------------------------------------------------------

    def read(self, acknowledge: bool | None = None) -> QueueState:
        """Return the current state. Raises UsageError if the queue differs in `acknowledge`."""
        self._application._leases.run_deferred()
        reads = [
            *({"request_range": {**self._range(x), "count_only": True}} for x in (TAKEN, HOLDER)),
            *(range_request(self._key(suffix)) for suffix in (SETTINGS, TAIL, HEAD, DONE)),
        ]
        reply = self.gateway.read("/v3/kv/txn", {"success": reads})
        taken, held = (int(x["response_range"].get("count", 0)) for x in reply["responses"][:2])
        state = QueueState(revision_of(reply), taken - held)
        for pair in list_pairs(reply):
            self.update(state, pair)
            self._application._observe(int(pair["mod_revision"]))
        if state.created:
            agree("queue", self._name, acknowledge=(acknowledge, state.acknowledge))
        return state

    def update(self, state: QueueState, pair: Pair) -> None:
        """Apply one changed key of `state_range` to a state."""
        suffix, writes = self._suffix(pair), int(pair.get("version", 0))  # 0 for a deletion
        if suffix == SETTINGS:
            maxsize, acknowledge = from_base64(pair["value"]).split() if writes else (b"0", b"0")
            state.maxsize, state.acknowledge = int(maxsize), acknowledge == b"1"
            state.created = int(pair.get("create_revision", 0))
            state.settings_version = int(pair["mod_revision"])
        elif suffix in (TAIL, HEAD, DONE):
            setattr(state, suffix.removeprefix("state:"), writes)
        elif writes <= 1:
            step = 1 if writes else -1
            state.returned += step if suffix.startswith(TAKEN) else -step

    def configure(self, maxsize: int | None, acknowledge: bool | None) -> QueueState:
        """Create the queue or change its `maxsize`, and return the state before that."""
        while True:
            state = self.read(acknowledge)
            if state.created and maxsize in (None, state.maxsize):
                return state
            if self._write_settings(state, maxsize or 0, state.acknowledge or bool(acknowledge)):
                return state

    def _write_settings(self, state: QueueState, maxsize: int, acknowledge: bool) -> bool:
        key = self._key(SETTINGS)
        write = put_request(key, b"%d %d" % (maxsize, acknowledge))
        return self._commit([version_condition(key, state.settings_version)], [write])

    def delete(self) -> None:
        """Remove all keys of the queue."""
        self._application._write({"success": [{"request_delete_range": self._range("")}]})

    # ---- producers -----------------------------------------------------------------------------

    def append(self, data: bytes, maxsize: int, acknowledge: bool) -> QueueState | None:
        """Append an item, or return the state of a full queue. A deleted queue is recreated."""
        with self._producers.enter():
            for _ in pace_attempts():
                state = self.read(acknowledge)
                if not state.created:
                    self._write_settings(state, maxsize, acknowledge)
                    continue
                if not state.has_space():
                    return state
                conditions = [
                    version_condition(self._key(SETTINGS), state.settings_version),
                    self._compare_count(TAIL, "EQUAL", state.tail),
                ]
                write = put_request(self._item_key(state.tail), data)
                request = {"compare": conditions, "success": [write, put_request(self._key(TAIL))]}
                if (reply := self._application._write(request)).get("succeeded"):
                    self.written_revision = revision_of(reply)
                    break
        return None

    # ---- consumers -----------------------------------------------------------------------------

    def claim(self, acknowledge: bool) -> Claim | QueueState:
        """Claim the first item, or return the state of an empty queue."""
        for _ in pace_attempts(at_once=2):  # the second usually finds the queue empty
            state = self.read(acknowledge)
            if state.returned:
                with self._consumers.enter():
                    state = self.read(acknowledge)
                    if claim := self._claim_returned(state):
                        return claim
            if not state.has_item():
                break
            if not state.returned and (claim := self._claim_head(state)):
                return claim
        return state

    def _claim_head(self, state: QueueState) -> Claim | None:
        free_slots = self._application._free_slots.get()
        try:
            slot = free_slots.pop()
        except IndexError:
            slot = urandom(12).hex()
        claim = Claim(slot, state.head, 1, 0, state.created)
        head, taken = self._key(HEAD), self._key(TAKEN + slot)
        operations = [range_request(head), put_request(head), put_request(taken)]
        with self._release_on_error(claim):
            found = self._acquire(claim, self._compare_count(HEAD, "LESS", state.tail), operations)
            if found is None:
                free_slots.append(slot)
                return None
            if found:
                claim.number = int(found.get(head, {}).get("version", 0))
            else:  # if the slot is no longer held, `_load` fails
                numbers = {x.slot: x.number for x in self._list_taken(self.read(), held=True)}
                claim.number = numbers.get(slot, 0)
            return self._load(claim, found)

    def _claim_returned(self, state: QueueState) -> Claim | None:
        if not state.returned:
            return None
        if len(self._returned) != state.returned:
            returned = self._list_taken(state, held=False)
            self._returned = sorted(returned, key=lambda claim: -claim.number)
        try:
            claim = self._returned.pop()
        except IndexError:
            return None
        claim.deliveries += 1
        taken = self._key(TAKEN + claim.slot)
        write = put_request(taken, b"%d %d" % (claim.number, claim.deliveries))
        with self._release_on_error(claim):
            found = self._acquire(claim, version_condition(taken, claim.version), [write])
            if found is None:
                self._returned = []
                return None
            return self._load(claim, found)

    def _list_taken(self, state: QueueState, held: bool) -> list[Claim]:
        """Return the latest deliveries of the items before a state's head, held or returned."""
        items = {
            "key": self._item_key(0),
            "range_end": self._item_key(state.head),
            "keys_only": True,
        }
        slots = [self._range(TAKEN), self._range(HOLDER)]
        for ranges in (slots, [*slots, items]):  # the range of items is slow, and seldom needed
            reads = [{"request_range": each} for each in ranges]
            responses = self.gateway.read("/v3/kv/txn", {"success": reads})["responses"]
            taken, holders, *stored = (
                {
                    self._suffix(pair).rpartition(":")[2]: pair
                    for pair in list_pairs(each["response_range"])
                }
                for each in responses
            )
            wanted = {slot for slot in taken if (slot in holders) == held}
            records = {
                slot: tuple(map(int, from_base64(pair["value"]).split()))
                for slot, pair in taken.items()
                if "value" in pair
            }
            if wanted <= records.keys():
                break
        else:
            unnamed = sorted(taken.keys() - records, key=lambda x: int(taken[x]["create_revision"]))
            numbers = sorted(set(map(int, stored[0])) - {number for number, _ in records.values()})
            records |= {slot: (number, 1) for slot, number in zip(unnamed, numbers, strict=False)}
        return [
            Claim(slot, number, deliveries, int(taken[slot]["mod_revision"]), state.created)
            for slot, (number, deliveries) in records.items()
            if slot in wanted
        ]

    @contextlib.contextmanager
    def _release_on_error(self, claim: Claim) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.release_later(claim)
            raise

    def _acquire(
        self, claim: Claim, condition: Any, operations: list[Any]
    ) -> dict[str, Pair] | None:
        """Become the holder of a slot, and read the item that it probably stands for.

        Returns:
            The pairs that were read, by key, which are none if the reply was lost. None if another
            consumer was faster.
        """
        item, _, holder = self._keys_of(claim)
        lease = self._application._leases.get_process_lease()
        request = {
            "compare": [self._compare_creation(claim.queue_created), condition],
            "success": [range_request(item), *operations, put_request(holder, claim.token, lease)],
        }
        try:
            reply = self._application._write(request)
        except GoneError:  # this process was stopped or disconnected
            self._application._leases.drop(lease)
            return None
        if not reply.get("succeeded"):
            return None
        self.written_revision = claim.version = revision_of(reply)
        reads = (each.get("response_range", {}) for each in reply.get("responses", ()))
        return {pair["key"]: pair for read in reads for pair in list_pairs(read)}

    def _load(self, claim: Claim, found: dict[str, Pair]) -> Claim | None:
        """Add the item's data to a claim. Return None if the claim is already lost."""
        item, _, holder = self._keys_of(claim)
        pair = found.get(item)
        if pair is None:
            request = {
                "compare": [version_condition(holder, claim.version)],
                "success": [range_request(item)],
            }
            reply = self.gateway.read("/v3/kv/txn", request)
            if not reply.get("succeeded"):
                return None
            (pair,) = list_pairs(reply) or [{}]
        claim.data = from_base64(pair.get("value", ""))
        return claim

    def _keys_of(self, claim: Claim) -> list[str]:
        slot = claim.slot
        return [self._item_key(claim.number), self._key(TAKEN + slot), self._key(HOLDER + slot)]

    def _end_claim(self, claim: Claim, writes: list[Any]) -> bool:
        """Apply the writes. Return False if the queue was deleted, or raise NotOwnerError."""
        if self._commit([version_condition(self._key(TAKEN + claim.slot), claim.version)], writes):
            return True
        if self.read().created != claim.queue_created:
            return False
        raise NotOwnerError(
            f"cannot finish the delivery from queue {self._name!r}: the item is no longer this "
            f"consumer's. An item is delivered again if its process is stopped or disconnected"
        )

    def consume(self, claim: Claim, done: bool) -> bool:
        """Remove a claimed item, and with `done` count it as finished. See `_end_claim`."""
        writes = [delete_request(key) for key in self._keys_of(claim)]
        if not self._end_claim(claim, [*writes, put_request(self._key(DONE))] if done else writes):
            return False
        self._application._free_slots.get().append(claim.slot)
        return True

    def release(self, claim: Claim, delivered: bool = True) -> None:
        """Requeue a claimed item. See `_end_claim`."""
        _, taken, holder = self._keys_of(claim)
        record = b"%d %d" % (claim.number, claim.deliveries - (not delivered))
        self._end_claim(claim, [put_request(taken, record), delete_request(holder)])

    def restore(self, claim: Claim) -> None:
        """Requeue an item that was consumed for a caller that no longer wants it."""
        writes = [
            put_request(self._item_key(claim.number), claim.data),
            put_request(self._key(TAKEN + claim.token.decode()), b"%d 0" % claim.number),
        ]
        self._commit([self._compare_creation(claim.queue_created)], writes)

    def release_later(self, claim: Claim) -> None:
        """Requeue an item that this process may hold, when etcd is reachable. Takes no lock."""
        self._application._leases.defer(partial(self._release_if_held, claim))

    def _release_if_held(self, claim: Claim, timeout: float | None) -> None:
        self._application._receipts.get().cancel_unsettled(timeout)
        key, token = self._key(HOLDER + claim.slot), to_base64(claim.token)
        held = {"key": key, "target": "VALUE", "result": "EQUAL", "value": token}
        self.gateway.read(
            "/v3/kv/txn", {"compare": [held], "success": [delete_request(key)]}, timeout
        )

    def count_done(self) -> None:
        """Count one more item as finished, in a queue without acknowledgement."""
        while not (state := self.read(False)).is_finished():
            conditions = [
                self._compare_creation(state.created),
                self._compare_count(DONE, "LESS", state.tail),
            ]
            if self._commit(conditions, [put_request(self._key(DONE))]):
                return
        if state.created:
            raise UsageError("task_done() called too many times")
