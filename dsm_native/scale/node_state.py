"""The state of a `HostsPool` on one node: the script's globals and classes, and its functions.

A node is one worker of the pool, whichever worker of the engine brings the calls. It replaces a
value only when a manifest (script_state.py) names another version, so the changes of calls persist.
The globals and classes that the initializer uses or sets are never replaced.

The state lives as long as the pool's lease in the host's cluster. Each worker that has served the
pool renews the lease, and deletes it when the pool has ended. That takes seconds, in which a loop
may start many pools, so each one also names the submitter's latest ended pools. Only the node's
main thread runs a pool's calls.
"""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Container, Iterator
from functools import cache, partial
from posix import urandom
from types import FunctionType
from typing import Any, NamedTuple

from dsm_native import attached
from dsm_native._base.per_process import declare_lock
from dsm_native._base.retention import get_retained, retain
from dsm_native._native import open_items, upstream
from dsm_native._native import steady_time as time
from dsm_native._native.tasks.part_tables import PLACES
from dsm_native.exceptions import KeyNotFoundError
from dsm_native.regions.hidden import cached_region, versioned
from dsm_native.scale.boards import Board
from dsm_native.scale.class_hooks import Record, has_complete_bases
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Stored
from dsm_native.scale.parcels import load_resolving, load_stored
from dsm_native.shipping import definitions, namespaces
from dsm_native.shipping.namespaces import ORIGIN, SENT, Globals, Namespaces
from dsm_native.shipping.pickling import number_of
from dsm_native.shipping.script import MainModule
from dsm_native.shipping.sharing import forget_types
from dsm_native.tasks import garbage
from dsm_native.tasks.outcomes import failure

Key = tuple[int | bytes, str]  # the origin of a namespace or the token of a class, and a name
CLASS = ""  # the name of the key whose value is the class itself
ABSENT = object()  # the value of a key that does not exist
NAMESAKES_MAX = 8  # classes of one name whose state is retained
FUNCTIONS_MAX = 64  # whose closures are retained
TABLES_MAX = 8  # isolated class tables that are retained, with their namespaces
LEASE_S = 60.0  # an engine may stop all its workers between two batches
RENEWAL_S = 1.0  # between two of a host's questions to the scheduler
UNLOADED = "_dsm_delivery"  # an exception's attribute: the delivery that could not be unpickled
CACHED = type(cache(int))
_LEASES = "\0pool leases"


class Manifest(NamedTuple):
    """The globals and class attributes of a submission.

    Attributes:
        places: The number of the delivery, the index in it, the key and its version.
        deliveries: The pickle of each delivery, the numbers of its parents, and its keys.
        modules: The special globals of each namespace.
        caches: The keys that each cached function uses (stale_caches.py).
    """

    places: list[tuple[int, int, Key, int]]
    deliveries: dict[int, tuple[Stored, list[int], list[Key]]]
    modules: dict[int, Globals]
    caches: dict[Key, list[Key]]


class Carrier(NamedTuple):
    """A function, an item or a class table, with its own values (carried_globals.py)."""

    values: dict[Key, Any]
    part: Any


# ---- in the submitter and on a node --------------------------------------------------------------

_classes = weakref.WeakValueDictionary[bytes, type]()
_tokens = weakref.WeakKeyDictionary[type, bytes]()


def name_class(kind: type) -> bytes:
    """Return the token by which pickles refer to a class of this process."""
    token = _tokens.get(kind) or _tokens.setdefault(kind, urandom(12))
    if _classes.get(token) is not kind:
        _classes[token] = kind
    return token


def find_class(token: bytes) -> type:
    """Return the class of a token."""
    return _classes[token]


def register_class(token: bytes, kind: type) -> type:
    """Record the token of a class that is being delivered."""
    _classes[token], _tokens[kind] = kind, token
    return kind


def list_layers(value: Any) -> list[Any]:
    """Return a decorated function and the functions within it. Other values have none."""
    layers: list[Any] = []
    value = value.fget if type(value) is property else value
    while type(value) in (FunctionType, CACHED, staticmethod, classmethod) and value not in layers:
        layers.append(value)
        value = getattr(value, "__wrapped__", None)
    return layers


# ---- in a worker ---------------------------------------------------------------------------------


def hold_lease(cluster: attached.ClusterLike, board: Board, pool: str) -> None:
    """Have the nodes retain the pool's state for as long as the board has its key."""
    leases = cached_region(cluster._handle, _LEASES)

    def renew() -> bool:
        end, _ = versioned(leases, pool, 0.0)
        if not end or end > time.monotonic() + LEASE_S - RENEWAL_S:  # another worker has asked
            return bool(end)
        try:
            is_alive = board.has(pool)
        except Exception:  # the scheduler may return, or other workers may still reach it
            return _is_leased(cluster, pool)
        if is_alive:
            leases.put(pool, time.monotonic() + LEASE_S)
        else:
            with contextlib.suppress(KeyNotFoundError):
                leases.delete(pool)
        return is_alive

    if not get_retained(key := (_LEASES, pool, cluster._handle)) or pool not in leases:
        for expired in [other for other in leases if not _is_leased(cluster, other)]:
            with contextlib.suppress(KeyNotFoundError):
                leases.delete(expired)
        leases.put(pool, time.monotonic() + LEASE_S)
        retain(key, True, renew)


def _is_leased(cluster: attached.ClusterLike, pool: str) -> bool:
    end, _ = versioned(cached_region(cluster._handle, _LEASES), pool, 0.0)
    return bool(end > time.monotonic())


# ---- on a node -----------------------------------------------------------------------------------


class _Loaded:
    """The values of a delivery, and then their parts."""

    def __init__(self, values: list[Any], parents: list[_Loaded]) -> None:
        self.values, self.parents = values, parents


class PoolState(Namespaces):
    """One pool's namespaces. Only a delivery adds to them and to the classes that it retains."""

    def __init__(self) -> None:
        super().__init__()
        self.is_set_up = self._has_initializer = False
        # A stack of the keys that carriers have bound, with the earlier value and `Carrier.values`.
        self.displaced: list[tuple[Key, Any, dict[Key, Any]]] = []
        self._held: dict[Key, tuple[int, _Loaded]] = {}  # the version, and the values with it
        self._cache_versions: dict[Key, int] = {}
        self._loaded = weakref.WeakValueDictionary[int, _Loaded]()
        self._manifest, self._pickled_manifest = Manifest([], {}, {}, {}), b""
        self._sources: dict[int, _Loaded] = {}  # to which the manifest's pickles have referred
        self._definitions: list[Any] = []  # of the manifest, which `__main__` must have
        self._owned: set[Key] = set()
        self._owned_classes: set[type] = set()
        self._hooked = weakref.WeakValueDictionary[bytes, type]()  # by token; their hooks have run
        self._functions: dict[Any, Any] = {}  # the most recently used one is last
        # A retained class table is a function that restores its classes, and returns `[table]`.
        self._table: tuple[object, Callable[[], list[Any]]] = None, list  # the latest, with its key
        self._isolated_tables: dict[bytes, Callable[[], list[Any]]] = {}  # the latest is last

    def set_up(self, manifest: bytes, initializer: Stored) -> None:
        """Run the initializer. After a failure, the next batch runs it again."""
        self._has_initializer = True
        try:
            self.apply(manifest)
            function, arguments = self.load(load_stored, initializer)
            with self.running():
                function(*arguments)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            from dsm_native.exceptions import InitializerError  # it imports concurrent.futures

            raise InitializerError(
                f"the initializer failed in worker {os.getpid()} on host "
                f"{os.uname().nodename!r}:\n{failure(error)[1]}"
            ) from None
        open_items.settle(False)  # its items belong to the worker, and not to the first call
        self._owned = {(at, name) for at, names in self.shared.items() for name in [*names]}
        self._owned_classes, self.is_set_up = set(self.own_classes), True

    def apply(self, pickled_manifest: bytes) -> None:
        """Give the globals and classes the versions of a manifest."""
        for attributes in self.own_classes.values():  # other pools may use the same classes
            attributes.restore()
        if pickled_manifest != self._pickled_manifest:
            self._pickled_manifest, self._definitions, self._sources = b"", [], {}
            self._manifest = manifest = pickle.loads(pickled_manifest)
            for origin, special in manifest.modules.items():
                namespace = self.shared.setdefault(origin, {**special, ORIGIN: origin, SENT: {}})
                if not self._has_initializer:  # so a nested task gets the present values
                    namespace[SENT] = namespace
            classes = {key[0]: number for number, _, key, _ in manifest.places if key[1] == CLASS}
            loaded = []
            for number, index, key, version in manifest.places:
                if key not in self._owned and self._held.get(key, (0,))[0] != version:
                    loaded.append(self._load(classes.get(key[0], number)))  # for an attribute
                    self._bind(key, (delivery := self._load(number)).values[index])
                    self._held[key] = version, delivery
                self._note_definition(key)
            self._clear_stale_caches()
            self._forget_namesakes()
            self._pickled_manifest = pickled_manifest
        for definition in self._definitions:  # each worker of the engine has its own `__main__`
            definitions.arrive(definition.__qualname__, definition, number_of(definition))

    def _clear_stale_caches(self) -> None:
        """Clear each cache whose inputs have changed. Any change raises their highest version."""
        for key, inputs in self._manifest.caches.items():
            versions = [self._held[one][0] for one in inputs if not self._is_owned(one)]
            version = max(versions, default=0)
            if self._cache_versions.get(key, version) != version and not self._is_owned(key):
                for layer in list_layers(self._get_bound(key)):
                    if type(layer) is CACHED:
                        layer.cache_clear()
            self._cache_versions[key] = version

    def _is_owned(self, key: Key) -> bool:
        owner = key[0]
        if isinstance(owner, int):
            return key in self._owned
        return find_class(owner) in self._owned_classes

    def _load(self, number: int) -> _Loaded:
        """Return the values of a delivery. Its ancestors are loaded first, the oldest first."""
        found: dict[int, _Loaded | None] = {}
        waiting = [number]
        while waiting:
            if (one := waiting.pop()) not in found:
                found[one] = self._loaded.get(one)
                waiting += () if found[one] else self._manifest.deliveries[one][1]
        for one in sorted(found):
            found[one] = found[one] or self._unpickle(one)
        return self._loaded[number]

    def _unpickle(self, number: int) -> _Loaded:
        stored, numbers, keys = self._manifest.deliveries[number]
        parents = [self._loaded[parent] for parent in numbers]
        try:
            self.initialized = False
            values = self.load(load_stored, stored, self._find_part if parents else None)
        except Exception as error:
            vars(error)[UNLOADED] = number
            raise
        finally:
            self.initialized = True
        # Unpickling a descendant may run methods that use globals which the manifest lacks.
        for (owner, name), value in zip(keys, values, strict=False):
            if isinstance(owner, int) and name not in self.shared.get(owner, (name,)):
                self._bind((owner, name), value)
        values += values.pop()
        loaded = self._loaded[number] = _Loaded(values, parents)
        return loaded

    def _find_part(self, place: int) -> Any:
        return self._loaded[place // PLACES].values[place % PLACES]

    def _find_shared_part(self, place: int) -> Any:
        if (number := place // PLACES) not in self._sources:  # it may hold only replaced values
            self._sources[number] = self._load(number)
        return self._find_part(place)

    def _get_bound(self, key: Key) -> Any:
        owner, name = key
        present = self.shared[owner] if isinstance(owner, int) else vars(find_class(owner))
        return present.get(name, ABSENT)

    def _displace(self, values: dict[Key, Any]) -> None:
        for key, value in values.items():
            if key not in self._owned:
                self.displaced.append((key, self._get_bound(key), values))
                self._bind(key, value)

    def unwrap(self, value: Any) -> Any:
        """Return the part of a `Carrier`. Bind its values again, as it may have been retained."""
        if type(value) is not Carrier:
            return value
        self._displace(value.values)
        return value.part

    def restore(self, count: int) -> None:
        """Bind the displaced values again, except for the first `count`.

        A carrier keeps the values that its calls have assigned.
        """
        while len(self.displaced) > count:
            key, value, carried = self.displaced.pop()
            carried[key] = self._get_bound(key)
            self._bind(key, value)

    def _unbind(self, key: Key) -> None:
        owner, name = key
        if isinstance(owner, int):
            self.shared[owner].pop(name, None)
            self.shared[owner][SENT].pop(name, None)
        elif (kind := find_class(owner)) not in self._owned_classes:
            if name in vars(kind):
                delattr(kind, name)
            if kind in self.own_classes:
                self.own_classes[kind].values.pop(name, None)

    def _bind(self, key: Key, value: Any) -> None:
        owner, name = key
        if value is ABSENT:
            self._unbind(key)
        elif isinstance(owner, int):
            self.shared[owner][name] = self.shared[owner][SENT][name] = value
        elif name != CLASS and (kind := find_class(owner)) not in self._owned_classes:
            if vars(kind).get(name, self) is not value:
                setattr(kind, name, value)
            if kind in self.own_classes:
                self.own_classes[kind].values[name] = value

    def _note_definition(self, key: Key) -> None:
        owner, name = key
        value = self.shared[owner].get(name) if isinstance(owner, int) else _classes.get(owner)
        if (isinstance(owner, int) or name == CLASS) and number_of(value):
            self._definitions.append(value)

    def _forget_namesakes(self) -> None:
        """Drop old classes of the same name, because a function may define one in each call."""
        used, counts = {key[0] for _, _, key, _ in self._manifest.places}, dict[str, int]()
        for kind in reversed([*self.own_classes]):
            count = counts[kind.__qualname__] = counts.get(kind.__qualname__, 0) + 1
            token = _tokens.get(kind)
            if count > NAMESAKES_MAX and token not in used and kind not in self._owned_classes:
                del self.own_classes[kind]
                for key in [key for key in self._held if key[0] == token]:
                    del self._held[key]
                    self._cache_versions.pop(key, None)

    def load(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """Decode a value whose functions use these namespaces. `decode` may call this again."""
        if namespaces.find_active()[0] is self:
            return decode(*encoded)
        return super().load(decode, *encoded)

    def update(self, namespace: Globals, values: Globals) -> None:
        """Bind the globals that arrive within a function, unless a manifest provides them."""
        for name, value in values.items():
            key = namespace[ORIGIN], name
            is_bound = not self.initialized or key in self._held or key in self._owned
            if not is_bound or name not in namespace:
                namespace[name] = namespace[SENT][name] = value

    def get_function(self, stored: Stored) -> Any:
        """Return the one copy of a function that has no state other than its closure."""
        versions = [place[3] for place in self._manifest.places]
        known = self._functions.pop(stored, None)
        if known is None or known[0] != versions:
            known = versions, self.load(load_stored, stored)
        if _is_large(stored):  # only the latest large one stays
            self._functions = {
                key: one for key, one in self._functions.items() if not _is_large(key)
            }
        self._functions[stored] = known
        if len(self._functions) > FUNCTIONS_MAX:
            del self._functions[next(iter(self._functions))]
        return known[1]

    def get_classes(self, table: bytes) -> list[Any]:
        """Return a class table, which is retained with the state of its classes.

        An isolated one has its own globals, so it outlasts the manifest. An equal pickle reuses
        them, even if the script has replaced one by an equal object: a reset would drop all others.
        """
        key, tables = (table, self._pickled_manifest), self._isolated_tables
        if (restore := tables.pop(table, None)) is None:
            if self._table[0] != key:
                self._table = key, self.load_function(lambda: [pickle.loads(table)].copy)
            restore = self._table[1]
        [classes] = restore()
        if type(classes) is Carrier:
            tables[table] = restore
            if len(tables) > TABLES_MAX:
                del tables[next(iter(tables))]
        return [*self.unwrap(classes)]

    def reduce_result(self, value: Any, _by_value: Any) -> Any:
        """As a pickler extension, refer to the classes that the submitter has sent."""
        if isinstance(value, type) and value in self.own_classes and value in _tokens:
            return find_class, (_tokens[value],)
        return None

    def clear(self) -> None:
        """Drop the globals, and the caches whose classes would keep them alive.

        The namespaces stay whole. The initializer may have installed a function that outlasts the
        pool, such as a filter of `logging`.
        """
        vars(self).clear()
        forget_types()
        for clear_cache in upstream.find("typing:_cleanups", ()):
            clear_cache()


def _is_large(stored: Stored) -> bool:
    return bool(stored.parcels) or len(stored.stream or b"") >= PARCEL_BYTES_MIN


def _find_loading() -> PoolState:
    state = namespaces.find_active()[0]
    assert isinstance(state, PoolState)
    return state


def load_referring(data: bytes, *buffers: Any) -> Any:
    """Unpickle a value that refers to the places of parts (class_parts.py)."""
    return load_resolving(data, buffers, _find_loading()._find_shared_part)


def bind_carried(key: Key, value: Any) -> Any:
    """Bind a value of a `Carrier` at once, because unpickling its part may run methods."""
    _find_loading()._displace({key: value})
    return value


def find_received(key: Key) -> Any:
    """Return the value that the script has sent for a key, even if a call has rebound the name."""
    state = _find_loading()
    number, index, _, _ = next(one for one in state._manifest.places if one[2] == key)
    return state._load(number).values[index]


def create_hooked(token: bytes, create: Callable[..., type], *definition: Any) -> type:
    """Create a class with cloudpickle's function, and undo its hooks' writes (class_hooks.py).

    The initializer's globals and classes never get the script's changes, so they keep the writes.
    """
    state = _find_loading()
    if (kind := state._hooked.get(token)) is None:  # cloudpickle would rerun the hooks on a copy
        record = Record(definition, state._owned | state._owned_classes)
        try:
            kind = create(*definition)
        finally:
            record.restore()
        if has_complete_bases(kind):
            state._hooked[token] = kind
    return kind


_states: dict[str, PoolState] = {}
_in_use: list[str] = []
_uncollected: list[str] = []  # the pools whose states were dropped since the last collection
_changing = declare_lock()


@contextlib.contextmanager
def use_state(pool: str, ended: Container[str]) -> Iterator[PoolState]:
    """Provide the state of a pool for one run of calls. First free those of `ended` pools."""
    if pool not in _states and _drop_states(ended.__contains__):
        gc.collect(1)  # that is quick, and a short pool's objects are mostly young
        garbage.collect_if_grown()
    try:
        with _changing.get():
            _in_use.append(pool)
            if (state := _states.get(pool)) is None:
                state = PoolState()
                retain(
                    (PoolState, id(state)), state, partial(_check_lease, attached.current(), pool)
                )
                _states[pool] = state
        yield state
    finally:
        _in_use.clear()


def _drop_states(has_ended: Callable[[str], bool]) -> bool:
    """Drop the states of ended pools, and return whether there were any. Cycles remain."""
    with _changing.get():
        pools = [pool for pool in _states if pool not in _in_use and has_ended(pool)]
        states = [_states.pop(pool) for pool in pools]
    for state in states:
        state.clear()
    if states and isinstance(main := sys.modules["__main__"], MainModule):
        main.forget()
    _uncollected.extend(pools)
    return bool(pools)


def _check_lease(cluster: attached.ClusterLike, pool: str) -> bool:
    """Return whether the pool still has a state. One slow collection serves all ended pools."""
    if pool in _states and not _is_leased(cluster, pool):
        _drop_states(lambda other: not _is_leased(cluster, other))
    if pool in _states:
        return True
    if pool in _uncollected:
        _uncollected.clear()
        gc.collect()
    return False
