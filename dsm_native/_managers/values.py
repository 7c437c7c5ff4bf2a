"""The managed `Value`, `Array` and `Namespace`, with the interfaces of `multiprocessing`."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any

from dsm_native._managers.dicts import DictProxy
from dsm_native._managers.lists import ListProxy
from dsm_native._managers.proxy import Proxy, new_number
from dsm_native._store.regions.region import DirectRegion
from dsm_native._stored import stably_named


@stably_named
class ValueProxy(Proxy):
    """One shared value. `value += 1` is a read and a write, so it needs a lock."""

    @classmethod
    def _create(cls, region: DirectRegion, value: Any) -> Any:
        proxy = cls._at(region, new_number())
        proxy.set(value)
        return proxy

    def get(self) -> Any:
        """Return the value."""
        return self._region[(self._number,)]

    def set(self, value: Any) -> None:
        """Replace the value."""
        self._region.put((self._number,), value)

    _getvalue = get

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return SimpleNamespace(value=super().__deepcopy__(memo))

    @property
    def value(self) -> Any:
        """The value. Assign to it to replace it."""
        return self.get()

    @value.setter
    def value(self, value: Any) -> None:
        self.set(value)


@stably_named
class ArrayProxy(Proxy):
    """A shared `array.array` of fixed length. It supports item and slice access."""

    def __init__(self, region: DirectRegion, typecode: str, values: Iterable[Any]) -> None:
        self._typecode = typecode
        self._items: ListProxy = ListProxy._create(region, array(typecode, values))
        self._region, self._number = region, self._items._number

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_array, (self._typecode, self._items)

    def _getvalue(self) -> array[Any]:
        return array(self._typecode, self._items._getvalue())

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def __getitem__(self, index: Any) -> Any:
        found = self._items[index]
        return array(self._typecode, found) if isinstance(index, slice) else found

    def __setitem__(self, index: Any, value: Any) -> None:
        if not isinstance(index, slice):
            self._items[index] = array(self._typecode, [value])[0]
            return
        new = array(self._typecode, value)
        if len(new) != len(range(len(self))[index]):
            raise ValueError(
                "cannot assign the slice: a managed array keeps its length; "
                "assign as many items as the slice has"
            )
        self._items[index] = new


@stably_named
def _same_array(typecode: str, items: ListProxy) -> ArrayProxy:
    proxy = ArrayProxy.__new__(ArrayProxy)
    proxy._typecode, proxy._items = typecode, items
    proxy._region, proxy._number = items._region, items._number
    return proxy


@stably_named
class NamespaceProxy(Proxy):
    """Attributes that processes share. Names that start with an underscore stay local."""

    _attributes: DictProxy

    @classmethod
    def _create(cls, region: DirectRegion, attributes: dict[str, Any]) -> Any:
        return cls._at(region, DictProxy._create(region, attributes)._number)

    @classmethod
    def _at(cls, region: DirectRegion, number: int) -> Any:
        proxy = super()._at(region, number)
        proxy.__dict__["_attributes"] = DictProxy._at(region, number)
        return proxy

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        try:
            return self._attributes[name]
        except KeyError:
            raise AttributeError(f"the namespace has no attribute {name!r}") from None

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            self.__dict__[name] = value
        else:
            self._attributes[name] = value

    def __delattr__(self, name: str) -> None:
        if name.startswith("_"):
            super().__delattr__(name)
        elif self._attributes.pop(name, self) is self:
            raise AttributeError(f"the namespace has no attribute {name!r}")

    def _getvalue(self) -> dict[str, Any]:
        return self._attributes.copy()

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return SimpleNamespace(**super().__deepcopy__(memo))

    def __str__(self) -> str:
        listed = ", ".join(f"{name}={value!r}" for name, value in sorted(self._getvalue().items()))
        return f"Namespace({listed})"
