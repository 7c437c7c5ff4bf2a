"""Publishes the classes and functions of a script or notebook for the nodes.

Objects in regions, queues and caches are pickles that name their class, such as `__main__.Order`.
The first process that stores one also puts the class, by value, into a hidden region. On a node,
`__main__` stands for the submitter's (nodes/script.py) and has its current definitions. The script
therefore does not run again and needs no file.

Definitions that arrive with a task's function are also known by name. Each name means one class.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from dsm_native import attached
from dsm_native._native.handle import Handle
from dsm_native._native.region import RegionCore
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError, VersionConflictError
from dsm_native.nodes import script
from dsm_native.nodes.script import MainModule, Script, served
from dsm_native.regions.hidden import hidden_region, versioned
from dsm_native.tasks import pickling
from dsm_native.tasks.namespaces import globals_of

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike

REGION = "\0definitions"  # by name, process and script: its pickle, or why there is none
BYTES_MAX = 16 << 20  # of one definition, with the globals that it takes along
TAKEN_MAX = 256  # definitions that a node keeps although no task needs them now

_GLOBALS = (type, FunctionType, *pickling.MADE_OF_FUNCTIONS)
_UNBOUND = object()
_COUNT = " "  # in place of a name: how many attributes the class has

_Binding = tuple[Mapping[str, Any], str, Any]  # globals or a class's attributes, a name, its value


class _Shared:
    """What this process has put into a cluster, or taken from it."""

    any_here = False  # whether this process has ever shared one: each task asks

    def __init__(self, handle: Handle) -> None:
        self.handle = handle
        # By process, since it may fork, and name: what it was, and what it took along.
        self.here: dict[tuple[int, str], tuple[Any, list[_Binding]]] = {}
        self.taken: dict[str, tuple[int, Any]] = {}  # what came from there, with its version
        self.known = 0  # how many there were when we looked last
        self._region: RegionCore | None = None

    def region(self, make: bool = False) -> RegionCore | None:
        if self._region is None and (make or REGION in self.handle.region_numbers()):
            self._region = hidden_region(self.handle, REGION)
        return self._region


_clusters: WeakKeyDictionary[ClusterLike, _Shared] = WeakKeyDictionary()
# On a node. Weak, since functions hold on to what they take along.
_arrived: WeakValueDictionary[tuple[Script, str], Any] = WeakValueDictionary()
_arrived_at: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # see script.renewed


def _shared(cluster: ClusterLike) -> _Shared:
    shared = _clusters.get(cluster)
    if shared is None or shared.handle is not cluster._handle:  # it was stopped and made anew
        shared = _clusters[cluster] = _Shared(cluster._handle)
    return shared


def _key(name: str, whose: Script) -> str:
    return f"{name}\0{whose.process}\0{whose.name}"


# ---- where they are defined ------------------------------------------------------------------


class _Pickler(pickle.Pickler):
    """As the plain one; notes what it names of `__main__`."""

    def __init__(self, file: io.BytesIO, keep: Callable[[pickle.PickleBuffer], Any]) -> None:
        super().__init__(file, 5, buffer_callback=keep)
        self.named: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, _GLOBALS) and getattr(value, "__module__", "") in pickling.MAIN:
            name: str = getattr(value, "__qualname__", "")
            self.named.add(name.partition(".")[0])
        return NotImplemented


def pickled(value: Any, keep: Callable[[pickle.PickleBuffer], Any], reducers: Any) -> bytes:
    """The value's pickle. The nodes of all open clusters know what it names of `__main__`."""
    with io.BytesIO() as file:
        pickler = _Pickler(file, keep)
        if reducers is not None:
            pickler.dispatch_table = reducers
        pickler.dump(value)
        if pickler.named:
            tell(pickler.named)
        return file.getvalue()


_known: dict[str, Any] = {}  # to all clusters that are open here
_known_of = (0, 0)


def tell(names: set[str]) -> None:
    """The nodes of all open clusters are to know what `__main__` has by these names."""
    global _known_of
    main, now = sys.modules["__main__"], (attached.opened, os.getpid())
    if now != _known_of:
        _known.clear()
        _known_of = now
    found = {name: getattr(main, name, None) for name in names}
    if all(_known.get(name) is value for name, value in found.items()):
        return
    with contextlib.suppress(DSMError):  # what has no room for it has none for the value either
        for cluster in attached.clusters():
            _share(_shared(cluster), names)
        _known.update(found)


def _share(shared: _Shared, names: set[str]) -> None:
    main, process = sys.modules["__main__"], os.getpid()
    for name in names:
        found = getattr(main, name, None)
        before, bindings = shared.here.get((process, name), (None, []))
        if found is None or (before is found and not _rebound(bindings)):
            continue
        region = shared.region(make=True)
        assert region is not None
        whose = served()
        parts: list[Any] = []
        if whose.process == process:
            region.put(_key(name, whose), _definition(found, parts))
            script.renewed += 1
        elif _key(name, whose) not in region:  # a node's copy may be older than what is there
            with contextlib.suppress(VersionConflictError):
                region.put(_key(name, whose), _definition(found, []), if_version=0)
        shared.here[process, name] = found, _bindings(parts)
        _Shared.any_here = True
        for key in _of_others(region, name, whose):
            if not os.path.exists(f"/proc/{key.split(chr(0))[1]}"):
                with contextlib.suppress(KeyNotFoundError):
                    region.delete(key)


def _bindings(parts: list[Any]) -> list[_Binding]:
    """What these classes and functions find by name, as of now."""
    bindings: list[_Binding] = []
    for part in parts:
        if isinstance(part, type):
            bindings.append((vars(part), _COUNT, len(vars(part))))
        among = vars(part) if isinstance(part, type) else part.__globals__
        names = [*among] if isinstance(part, type) else globals_of(part.__code__)
        bindings += [(among, name, among.get(name, _UNBOUND)) for name in names]
    return bindings


def _rebound(bindings: list[_Binding]) -> bool:
    return any(
        len(among) != value if name is _COUNT else among.get(name, _UNBOUND) is not value
        for among, name, value in bindings
    )


def _of_others(region: RegionCore, name: str, whose: Script) -> Iterator[str]:
    """Keys of what processes of the same script have by that name."""
    for key in region:
        other, _, rest = key.partition("\0")
        if other == name and rest.partition("\0")[2] == whose.name:
            yield key


def _definition(found: Any, parts: list[Any]) -> bytes | str:
    taken = 0

    def keep(buffer: pickle.PickleBuffer) -> bool:
        nonlocal taken
        taken += buffer.raw().nbytes
        if taken > BYTES_MAX:
            raise UsageError(f"it takes globals of more than {BYTES_MAX:,} bytes along")
        return True

    try:
        data = pickling.pickled(found, keep, by_value=parts)
        if len(data) > BYTES_MAX:
            raise UsageError(f"it takes globals of {len(data):,} bytes along")
    except Exception as error:
        return "; ".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])
    return data


def renew(name: str, others: bool) -> None:
    """Before a task: it finds what is defined here now. others: also what others have named."""
    cluster = attached.find(name) if others or _Shared.any_here else None
    if cluster is None:
        return
    shared = _shared(cluster)
    names = {name for _, name in shared.here}
    if others:
        region = shared.region()
        if region is not None and len(region) != shared.known:
            names |= {key.partition("\0")[0] for key in region}
            shared.known = len(region)
    if names:
        _share(shared, names)


# ---- on a node -------------------------------------------------------------------------------


_loading = threading.local()


def arrive(name: str, made: Any, number: int) -> None:
    """Something of the script's has come: from now on that is what its name means.

    Unless it came with a definition: then what a task's function refers to is left in its place.
    """
    now = _arrived.get((served(), name))
    least = pickling.number_of(now)
    if least and _arrived_at.get(now) == script.renewed:  # else its globals may be out of date
        least += getattr(_loading, "depth", 0)
    if number >= least:
        _arrived_at[made] = script.renewed
        _arrived[served(), name] = made
        _main().forget(name)


def _load(data: bytes | str, name: str) -> Any:
    if isinstance(data, str):
        whose = served().name or "the session"
        raise UsageError(
            f"{name!r} of {whose} cannot come to the nodes: {data}; put it into a module"
        )
    _loading.depth = 1
    try:
        loaded = pickle.loads(data)
    finally:
        _loading.depth = 0
    if not pickling.number_of(loaded):  # others than classes and functions do not tell themselves
        _arrived[served(), name] = loaded
    return loaded


def _find(name: str) -> Any:
    cluster, whose = attached.own(), served()
    assert cluster is not None
    shared = _shared(cluster)
    region, place = shared.region(), (whose, name)
    if region is not None:
        key = _key(name, whose)
        data, version = versioned(region, key)
        if version == 0 and place not in _arrived:  # another process of the script may have it
            key = next(_of_others(region, name, whose), key)
            data, version = versioned(region, key)
        if version and (place not in _arrived or shared.taken.get(key, (0,))[0] != version):
            if len(shared.taken) >= TAKEN_MAX:
                shared.taken.clear()
            shared.taken[key] = version, _load(data, name)
    found = _arrived.get(place)
    if found is None:
        raise AttributeError(f"{sys.modules['__main__']!r} has no attribute {name!r}")
    return found


def _main() -> MainModule:
    main = sys.modules["__main__"]
    assert isinstance(main, MainModule)
    return main


def begin() -> None:
    """This process is a node."""
    main = MainModule(sys.modules["__main__"], _find)
    sys.modules.update(dict.fromkeys(pickling.MAIN, main))
    pickling.serve(arrive)
