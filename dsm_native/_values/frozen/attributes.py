"""`freeze(attributes=True)`: a copy of an object in which the large containers are views.

As in objects.py, the object is pickled and unpickled. The pickler sets aside each large container
of plain data that an instance holds, and the unpickler gets views of one image in their place. The
containers themselves are never copied, and the original never changes.

Workers unpickle the result too, so a container stays private if the object's own pickling methods
cannot work with its view. An attempt that learns such a fact records it, and another one starts.
"""

from __future__ import annotations

import copyreg
import io
from bisect import bisect_left
from collections import deque
from collections.abc import Container, Iterable
from copy import deepcopy
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from dsm_native._native.frozen.frozen import (
    CONTAINER_TYPES,
    Survey,
    View,
    freeze_containers,
    freeze_value,
)
from dsm_native._values.frozen.build_files import BuildFile
from dsm_native._values.frozen.objects import Joiner, Splitter, copy_object, move_arrays
from dsm_native._values.frozen.plain import PlainValues
from dsm_native.exceptions import SystemCallError

LARGE_ITEMS_MIN = 1000

_ATTEMPTS_MAX = 100
_VIEWED_TYPES = CONTAINER_TYPES - {tuple}
_WRITABLE_TYPES = _VIEWED_TYPES - {frozenset}
_SCALAR_TYPES = frozenset({str, bytes, int, float, bool, type(None)})
_PICKLING_METHODS = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")

Origin = tuple[type, str]  # a class and the name of an attribute


class _Holding(NamedTuple):
    """A large container that is an attribute of an instance with its own pickling methods."""

    instance: Any
    origin: Origin
    container: Any


class AttributeFreezer:
    """Freezes one value, and holds what the attempts at that have found.

    Each table of objects has their `id` as the key, and keeps them alive.
    """

    def __init__(self, exclude: Iterable[str], draft: BuildFile | None) -> None:
        self.exclude, self._draft = frozenset(exclude), draft
        self.unknown = set(self.exclude)  # the names that no instance has had so far
        self.plain = PlainValues()
        self.private: dict[int, Any] = {}  # containers that must not be views, or parts of one
        self.refused: set[Origin] = set()  # attributes that are treated as excluded ones
        self.rebuilt: set[Origin] = set()  # attributes that pickling omits and unpickling restores

    def copy(self, value: Any) -> Any:
        """Return the frozen copy."""
        for _ in range(_ATTEMPTS_MAX):
            selector = _Selector(self)
            if type(value) in _VIEWED_TYPES and selector.count_items(value) >= LARGE_ITEMS_MIN:
                return freeze_value(value, True, self._draft)
            if (result := self._attempt(selector, value)) is not None:
                return result[0]
        raise TypeError("its pickling methods refuse too many views, so pass exclude")

    def _attempt(self, selector: _Selector, value: Any) -> tuple[Any] | None:
        """Return the copy in a tuple, or None after adding to `private`, `refused` or `rebuilt`."""
        selector.scan(value, None, is_private=False)
        pickler = _Pickler(selector, selector.selected)
        pickler.dump(value)
        holdings = [it for it in selector.holdings.values() if id(it.container) not in self.private]
        containers = pickler.containers
        containers |= {
            id(it.container): it.container for it in holdings if it.origin in self.rebuilt
        }
        views: dict[int, View] = {}
        if containers:
            candidates = pickler.copied | self.private
            parts, created = freeze_containers(
                [*containers.values()], [*candidates.values()], self._draft
            )
            if any(id(part) in self.private for part in parts):
                return None
            views = dict(zip([*containers, *map(id, parts)], created, strict=True))
            if parts:  # the pickle has copies of containers that are views now
                containers |= {id(part): part for part in parts}
                pickler = _Pickler(selector, views)
                pickler.dump(value)
        pickler.dump([holding.instance for holding in holdings])  # the memo has them
        move_arrays(pickler, self._draft)
        try:
            result, copies = pickler.load_all(views)
        except (MemoryError, SystemCallError):
            raise
        except Exception:
            if (key := _find_refused_view(pickler, views)) is None:
                raise
            self._refuse(containers[key], selector.origins.get(key))
            return None
        checks = [self._restore(*pair, views) for pair in zip(holdings, copies, strict=True)]
        return (result,) if all(checks) else None

    def _refuse(self, container: Any, origin: Origin | None) -> None:
        self.private[id(container)] = container
        if origin is not None:
            self.refused.add(origin)

    def _restore(self, holding: _Holding, instance: Any, views: dict[int, View]) -> bool:
        """Put the view back where unpickling has copied it. Return False to try again."""
        original, origin, container = holding
        name = origin[1]
        view, found = views.get(id(container)), _read_attributes(instance).get(name)
        if instance is original or type(found) is not type(container):
            return True
        is_unchanged = _is_same(found, container)
        if view is None:
            if is_unchanged:
                self.rebuilt.add(origin)
            return not is_unchanged
        if not is_unchanged or not _try_replacing(instance, name, view):
            self._refuse(container, origin)
            return False
        return True


class _Selector:
    """Finds the large containers of plain data in the attributes of instances."""

    def __init__(self, freezer: AttributeFreezer) -> None:
        self.freezer, plain = freezer, freezer.plain
        self.count_items = Survey(freezer.private.values(), plain.includes, plain.types).count_items
        self.selected: set[int] = set()
        self.origins: dict[int, Origin] = {}  # of the selected containers
        self.holdings: dict[tuple[int, str], _Holding] = {}
        self.visited: dict[tuple[int, bool], Any] = {}  # by identity and `is_private`
        self.is_custom: dict[type, bool] = {}

    def is_excluded(self, instance: Any) -> bool:
        """Return whether only excluded attributes have led to the instance."""
        return (id(instance), True) in self.visited and (id(instance), False) not in self.visited

    def scan_instance(self, instance: Any) -> None:
        """Select the containers of an instance that is about to be pickled."""
        freezer, kind, key = self.freezer, type(instance), id(instance)
        if kind not in self.is_custom:
            self.is_custom[kind] = _has_pickling_methods(kind)
            freezer.unknown -= {name for name in freezer.unknown if hasattr(kind, name)}
        is_private = self.is_excluded(instance)
        for name, item in _read_attributes(instance, freezer.private).items():
            if name in freezer.exclude or (kind, name) in freezer.refused:
                freezer.unknown.discard(name)
                if type(item) in _VIEWED_TYPES:
                    freezer.private[id(item)] = item
                self.scan(item, None, is_private=True)
            elif type(item) not in _SCALAR_TYPES:
                self.scan(item, (kind, name), is_private=is_private)
                if self.is_custom[kind] and id(item) in self.selected:
                    self.holdings[key, name] = _Holding(instance, (kind, name), item)
        for item in _read_items(instance):
            self.scan(item, None, is_private=is_private)

    def scan(self, value: Any, origin: Origin | None, *, is_private: bool) -> None:
        """Search nested containers, and note the instances in them for `scan_instance`."""
        pending = [value]
        while pending:
            item = pending.pop()
            if type(item) in _SCALAR_TYPES or (id(item), is_private) in self.visited:
                continue
            if type(item) not in CONTAINER_TYPES:
                self.visited[id(item), is_private] = item
                continue
            count = -1 if is_private else self.count_items(item)
            if 0 <= count < LARGE_ITEMS_MIN:
                continue
            self.visited[id(item), is_private] = item
            if count >= 0 and type(item) is not tuple:
                self.selected.add(id(item))
                if origin is not None:
                    self.origins[id(item)] = origin
            else:
                pending += item.values() if hasattr(item, "values") else item


class _Pickler(Splitter):
    """Writes the `id` of each selected container in its place."""

    def __init__(self, selector: _Selector, selected: Container[int]) -> None:
        self.file, self.selector, self.selected = io.BytesIO(), selector, selected
        self.containers: dict[int, Any] = {}
        self.copied: dict[int, Any] = {}  # the writable containers that the pickle holds
        super().__init__(self.file)

    def persistent_id(self, value: Any) -> int | None:
        if type(value) in _VIEWED_TYPES:
            key = id(value)
            if key in self.selected and key not in self.selector.freezer.private:
                self.containers[key] = value
                return key
            if type(value) in _WRITABLE_TYPES:
                self.copied[key] = value
        return None

    def reducer_override(self, value: Any) -> Any:
        if _is_instance(value):
            self.selector.scan_instance(value)
            if self.selector.is_excluded(value):
                return self._reduce_privately(value)
        return super().reducer_override(value)

    def _reduce_privately(self, value: Any) -> Any:
        """Use protocol 4, at which the pickle itself holds the elements of arrays and tensors."""
        reduce = copyreg.dispatch_table.get(type(value))
        reduction = reduce(value) if reduce else value.__reduce_ex__(4)
        self.selector.scan(reduction, None, is_private=True)
        return reduction

    def load_all(self, containers: dict[int, Any]) -> tuple[Any, list[Any]]:
        """Unpickle the value and the instances of the holdings, with these containers."""
        self.file.seek(0)
        unpickler = _Unpickler(self.file, buffers=self.buffers)
        unpickler.parts, unpickler.containers = self.parts, containers
        return unpickler.load(), unpickler.load()


class _Unpickler(Joiner):
    containers: dict[int, Any]

    def persistent_load(self, key: int) -> Any:
        return self.containers[key]


def _is_instance(value: Any) -> bool:
    kind = type(value)
    return kind not in CONTAINER_TYPES and not issubclass(
        kind, type | FunctionType | ModuleType | View
    )


def _find_refused_view(pickler: _Pickler, views: dict[int, View]) -> int | None:
    """Return the key of a view with which unpickling fails, or None if it fails without any."""
    keys = [*views]

    def fails_with(count: int) -> bool:
        try:
            pickler.load_all(views | deepcopy({key: views[key] for key in keys[count:]}))
        except (MemoryError, SystemCallError):
            raise
        except Exception:
            return True
        return False

    count = bisect_left(range(len(keys)), True, key=fails_with)
    return keys[count - 1] if count else None


def _has_pickling_methods(kind: type) -> bool:
    return kind in copyreg.dispatch_table or any(
        getattr(kind, name, None) is not getattr(object, name, None) for name in _PICKLING_METHODS
    )


def _read_attributes(instance: Any, namespaces: dict[int, Any] | None = None) -> dict[str, Any]:
    """Return the attributes and slots, and add the instance's `__dict__` to `namespaces`."""
    state: Any = object.__getstate__(instance)
    attributes, slots = state if type(state) is tuple else (state, {})
    if attributes and namespaces is not None:
        namespaces[id(attributes)] = attributes
    return {**(attributes or {}), **slots}


def _read_items(instance: Any) -> Iterable[Any]:
    """Return the items of a deque, or of a subclass of a built-in container."""
    if issubclass(type(instance), dict):
        return dict.values(instance)
    kinds: Any = list, tuple, deque
    return next((it.__iter__(instance) for it in kinds if issubclass(type(instance), it)), ())


def _is_same(found: Any, plain: Any) -> bool:
    """Return whether a copy, whose parts may be views, has the same items, types and order."""
    if found is plain:
        return True
    if found.__class__ is not plain.__class__:
        return False
    if isinstance(plain, dict | list | tuple):
        pairs = (found.items(), plain.items()) if isinstance(plain, dict) else (found, plain)
        return len(found) == len(plain) and all(map(_is_same, *pairs))
    if hasattr(plain, "dtype"):
        return (found.dtype, found.shape, found.tobytes()) == (
            plain.dtype, plain.shape, plain.tobytes()
        )  # fmt: skip
    return bool(found == plain or (found != found and plain != plain))


def _try_replacing(instance: Any, name: str, view: View) -> bool:
    """Set an attribute, and return whether the instance can still be pickled and unpickled."""
    if name in getattr(instance, "__dict__", ()):
        vars(instance)[name] = view
    else:
        object.__setattr__(instance, name, view)
    try:
        copy_object(instance, moves_arrays=False)
    except MemoryError:
        raise
    except Exception:
        return False
    return True
