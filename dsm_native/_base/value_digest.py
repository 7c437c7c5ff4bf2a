"""Hashes arguments so that equal ones get equal digests in every process."""

from __future__ import annotations

import enum
import functools
import hashlib
import pickle
import sys
from types import FunctionType, SimpleNamespace
from typing import Any

_BUILT_IN = {str, int, float, bool, bytes, type(None), tuple, list, dict}
CACHED = type(functools.cache(abs))
_IMMUTABLE_TYPE = 1 << 8
_EMPTY_DIGEST = hashlib.blake2b(digest_size=16)
_FROZEN_MODULE = "dsm_native._native.frozen.frozen"


def name_definition(value: Any) -> str:
    """Return the module and name of a function or class, also under `multiprocessing`."""
    module = "__main__" if value.__module__ == "__mp_main__" else value.__module__
    return f"{module}.{value.__qualname__}"


def is_dense_tensor(value: Any) -> bool:
    """Return whether an object is a tensor with ordinary elements. PyTorch must be imported."""
    torch = sys.modules["torch"]
    is_tensor = type(value) in (torch.Tensor, torch.nn.Parameter)
    return is_tensor and value.layout == torch.strided and not (value.is_quantized or value.is_meta)


def _describe_tensor(tensor: Any) -> tuple[Any, ...]:
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().flatten()
    data = flat.new_empty(len(flat)).copy_(flat).view(sys.modules["torch"].uint8).numpy()
    traits = tensor.dtype, tensor.device, tensor.shape, tensor.requires_grad
    return type(tensor).__name__, str(traits), vars(tensor), data


class ByValue(pickle.Pickler):
    """Gives equal arguments equal pickles, regardless of hash seed and object identity."""

    definitions: dict[Any, None]  # receives the functions and classes, which count by their names

    def persistent_id(self, value: Any) -> Any:
        if (kind := type(value)) in _BUILT_IN:
            return None
        if kind is set or kind is frozenset:
            digests = (digest_value(it, self.definitions, type(self)) for it in value)
            return kind.__name__, *sorted(digests)
        if kind.__module__ == _FROZEN_MODULE and hasattr(value, "copy"):
            return (value.copy(),)  # the pickle of a frozen container has a random seed
        if kind.__module__ in ("torch", "torch.nn.parameter") and is_dense_tensor(value):
            return _describe_tensor(value)  # its pickle holds its address
        if isinstance(value, type) and value.__flags__ & _IMMUTABLE_TYPE:  # it has no Python code
            return None
        if kind is FunctionType or kind is CACHED or isinstance(value, type):
            self.definitions[value] = None
            return self.identify(value)
        return None

    def reducer_override(self, value: Any) -> Any:
        """Some builds of Python pickle a member of an enum by its name, and others by its value."""
        if not issubclass(kind := type(value), enum.Enum):
            return NotImplemented
        is_plain = type(value._value_) in _BUILT_IN
        return (kind, (value._value_,)) if is_plain else (getattr, (kind, value._name_))

    def identify(self, definition: Any) -> str | None:
        """Return the name that stands for a function or class, or None to pickle it."""
        module = sys.modules.get(definition.__module__)
        is_global = getattr(module, definition.__qualname__, None) is definition
        return name_definition(definition) if is_global else None


def digest_value(
    value: Any, definitions: dict[Any, None], by: type[ByValue] = ByValue, fast: bool = True
) -> str:
    """Return the digest of a value, and add its functions and classes to `definitions`."""
    digest = _EMPTY_DIGEST.copy()
    # Protocol 5 would distinguish read-only arrays.
    pickler = by(SimpleNamespace(write=digest.update), 4)
    pickler.fast, pickler.definitions = fast, definitions
    try:
        pickler.dump(value)
    except (ValueError, RecursionError):  # it contains itself
        if not fast:
            raise
        return digest_value(value, definitions, by, False)
    return digest.hexdigest()
