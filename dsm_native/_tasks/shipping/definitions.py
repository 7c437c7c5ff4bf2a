"""Publishes the classes and functions of a script or notebook for the nodes.

Objects in regions, queues and caches are pickles that name their class, such as `__main__.Order`.
The first process that stores one also puts the class, by value, into a hidden region. On a node,
`__main__` stands for the submitter's (script.py) and has its current definitions. The script
therefore does not run again and needs no file.

Definitions that arrive with a task's function are also known by name. Each name means one class.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.values import stored_names
from dsm_native._native.values.script_names import frozen_names, pickled_names, published
from dsm_native._store import attached
from dsm_native._store.regions.hidden import hidden_region, versioned
from dsm_native._tasks.shipping import pickling, script
from dsm_native._tasks.shipping.global_generators import allowing_copies
from dsm_native._tasks.shipping.namespaces import globals_of
from dsm_native._tasks.shipping.script import MainModule, Script, served
from dsm_native._values.arrays.shared_views import refer
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    KeyNotFoundError,
    UsageError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

REGION = "\0definitions"  # (name, process, script) -> the pickle, or why pickling failed
BYTES_MAX = 16 << 20  # per definition, including the globals that it uses
LOADED_MAX = 256  # the most unused definitions that a node caches

_UNBOUND = object()
_COUNT = " "  # a pseudo-name that is bound to the number of a class's attributes

_Binding = tuple[Mapping[str, Any], str, Any]  # globals or a class's attributes, a name, its value


class _Shared:
    """The definitions that this process has published to one cluster or loaded from it."""

    any_published = False  # whether this process has ever published one; checked for each task

    def __init__(self, handle: Handle) -> None:
        self.handle = handle
        # (pid, name) -> the definition and its bindings. The pid separates forked children.
        self.published: dict[tuple[int, str], tuple[Any, list[_Binding]]] = {}
        self.held: dict[str, list[Any]] = {}  # by name: the shared arrays that its pickle refers to
        self.loaded: dict[str, tuple[int, Any]] = {}  # by key: the version and the definition
        self.region_size = 0  # the size of the region at the last check
        self._region: RegionCore | None = None

    def region(self, create: bool = False) -> RegionCore | None:
        if self._region is None and (create or REGION in self.handle.region_numbers()):
            self._region = hidden_region(self.handle, REGION)
        return self._region


_clusters: WeakKeyDictionary[ClusterLike, _Shared] = WeakKeyDictionary()
# On a node. The references are weak, because functions keep their globals alive.
_arrived: WeakValueDictionary[tuple[Script, str], Any] = WeakValueDictionary()
_arrived_at: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # see script.renewed


def _shared(cluster: ClusterLike) -> _Shared:
    shared = _clusters.get(cluster)
    if shared is None or shared.handle is not cluster._handle:  # the cluster was recreated
        shared = _clusters[cluster] = _Shared(cluster._handle)
    return shared


def _key(name: str, owner: Script) -> str:
    return f"{name}\0{owner.process}\0{owner.name}"


# ---- in the defining process ---------------------------------------------------------------------


def publish(names: set[str]) -> None:
    """Publish these names of `__main__` to the nodes of all open clusters."""
    main, opened, process = sys.modules["__main__"], attached.opened, os.getpid()
    current = {name: (process, getattr(main, name, None)) for name in names}
    if all(_is_same(published.get(name), entry) for name, entry in current.items()):
        return
    pickled_names.update(names)
    is_complete = True
    for cluster in attached.clusters():
        try:
            _share(_shared(cluster), names)
        except ClosedError:  # another process has stopped it, so it needs no definition
            pass
        except DSMError:  # it may be full, but the value may be meant for another cluster
            is_complete = False
    if is_complete:
        published.update(current)
        if attached.opened != opened:  # another thread has opened a cluster meanwhile
            published.clear()


def _is_same(known: tuple[int, object] | None, entry: tuple[int, object]) -> bool:
    return known is not None and known[0] == entry[0] and known[1] is entry[1]


def _share(shared: _Shared, names: set[str]) -> None:
    main, process = sys.modules["__main__"], os.getpid()
    for name in names:
        current = getattr(main, name, None)
        before, bindings = shared.published.get((process, name), (None, []))
        if current is None or (before is current and not _is_rebound(bindings)):
            continue
        region = shared.region(create=True)
        assert region is not None
        owner = served()
        parts: list[Any] = []
        held: list[Any] = []
        if owner.process == process:
            region.put(_key(name, owner), _pickle_definition(current, parts, held))
            script.renewed += 1
        elif _key(name, owner) not in region:  # a node's copy may be older than the stored one
            with contextlib.suppress(VersionConflictError):
                region.put(_key(name, owner), _pickle_definition(current, [], held), if_version=0)
        shared.published[process, name] = current, _bindings(parts)
        shared.held[name] = held
        _Shared.any_published = True
        for key in _keys_for_name(region, name, owner):
            if not _is_running(int(key.split(chr(0))[1])):
                with contextlib.suppress(KeyNotFoundError):
                    region.delete(key)


def _is_running(pid: int) -> bool:
    """Ask the kernel directly, because /proc may hide a running process."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _bindings(parts: list[Any]) -> list[_Binding]:
    """Return the current values of the names that these classes and functions use."""
    bindings: list[_Binding] = []
    for part in parts:
        if isinstance(part, type):
            bindings.append((vars(part), _COUNT, len(vars(part))))
        namespace = vars(part) if isinstance(part, type) else part.__globals__
        names = [*namespace] if isinstance(part, type) else globals_of(part.__code__)
        bindings += [(namespace, name, namespace.get(name, _UNBOUND)) for name in names]
    return bindings


def _is_rebound(bindings: list[_Binding]) -> bool:
    return any(
        len(namespace) != value if name is _COUNT else namespace.get(name, _UNBOUND) is not value
        for namespace, name, value in bindings
    )


def _keys_for_name(region: RegionCore, name: str, owner: Script) -> Iterator[str]:
    """Yield the keys under which processes of the same script have published the name."""
    for key in region:
        other, _, rest = key.partition("\0")
        if other == name and rest.partition("\0")[2] == owner.name:
            yield key


def _pickle_definition(current: Any, parts: list[Any], held: list[Any]) -> bytes | str:
    buffer_bytes = 0

    def buffer_callback(buffer: pickle.PickleBuffer) -> bool:
        nonlocal buffer_bytes
        buffer_bytes += buffer.raw().nbytes
        if buffer_bytes > BYTES_MAX:
            raise UsageError(f"the globals that it uses exceed {BYTES_MAX:,} bytes")
        return True

    try:
        with allowing_copies():
            data = pickling.pickled(
                current, buffer_callback, by_value=parts, views=partial(refer, held)
            )
        if len(data) > BYTES_MAX:
            raise UsageError(
                f"the globals that it uses take {len(data):,} bytes (limit {BYTES_MAX:,})"
            )
    except Exception as error:
        return "; ".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])
    return data


def renew(name: str, others: bool) -> None:
    """Republish changed definitions before a task is sent.

    With `others`, also publish the names that other processes have published.
    """
    cluster = attached.find(name) if others or _Shared.any_published or frozen_names else None
    if cluster is None:
        return
    shared = _shared(cluster)
    names = {name for _, name in shared.published.copy()} | frozen_names
    if others:
        region = shared.region()
        if region is not None and len(region) != shared.region_size:
            names |= {key.partition("\0")[0] for key in region}
            shared.region_size = len(region)
    if names:
        _share(shared, names)


# ---- on a node -------------------------------------------------------------------------------


_loading = threading.local()


def arrive(name: str, definition: Any, number: int) -> None:
    """Bind a name of the script to a definition that has just been unpickled.

    A definition that is loaded as part of a published one does not replace the equally recent copy
    that a task's function uses.
    """
    now = _arrived.get((served(), name))
    least = pickling.number_of(now)
    if least and _arrived_at.get(now) == script.renewed:  # else its globals may be stale
        least += getattr(_loading, "depth", 0)
    if number >= least:
        _arrived_at[definition] = script.renewed
        _arrived[served(), name] = definition
        if isinstance(main := sys.modules["__main__"], MainModule):
            main.forget(name)


def _load(data: bytes | str, name: str) -> Any:
    if isinstance(data, str):
        source = served().name or "the session"
        raise UsageError(
            f"cannot send {name!r} of {source} to the nodes: {data}; put it into a module"
        )
    _loading.depth = 1
    try:
        loaded = stored_names.loads(data)
    finally:
        _loading.depth = 0
    if not pickling.number_of(loaded):  # only classes and functions register themselves
        _arrived[served(), name] = loaded
    return loaded


def _find(name: str) -> Any:
    cluster, owner = attached.own(), served()
    assert cluster is not None
    shared = _shared(cluster)
    region, place = shared.region(), (owner, name)
    if region is not None:
        key = _key(name, owner)
        data, version = versioned(region, key)
        if version == 0 and place not in _arrived:  # another process of the script may have it
            key = next(_keys_for_name(region, name, owner), key)
            data, version = versioned(region, key)
        if version and (place not in _arrived or shared.loaded.get(key, (0,))[0] != version):
            if len(shared.loaded) >= LOADED_MAX:
                shared.loaded.clear()
            shared.loaded[key] = version, _load(data, name)
    current = _arrived.get(place)
    if current is None:
        raise AttributeError(f"{sys.modules['__main__']!r} has no attribute {name!r}")
    return current


def install_on_node() -> None:
    """Make a node's `__main__` resolve the submitter's definitions."""
    sys.modules.update(dict.fromkeys(pickling.MAIN, MainModule(sys.modules["__main__"], _find)))
    pickling.serve(arrive)
