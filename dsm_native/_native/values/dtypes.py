"""Encode a dtype as a Python literal, which is stored next to an array's elements.

The .npy description is used if it is sufficient. Structures with overlapping, reordered or aligned
fields use a dict, and types registered by `ml_dtypes` use their name. A dtype that does not survive
a round trip has no encoding.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from dsm_native._native.values.literals import parse_literal

if TYPE_CHECKING:
    import numpy as np

REGISTERED = "ml_dtypes"  # the only module that a stored description may cause to be imported
TEXT_BYTES_MAX = 65535
NUMPY_KINDS = 24  # numbers of numpy's own element types


def text_of(dtype: np.dtype[Any]) -> str | None:
    """Encode a dtype for `dtype_of`, or return None if it has no encoding."""
    if dtype.hasobject or _has_metadata(dtype):
        return None
    if dtype.names is None and 0 <= dtype.num < NUMPY_KINDS and dtype.type.__name__ != "record":
        return repr(dtype.str)  # the usual case: the dtype's string is a complete description
    for description in (_as_numpy, _as_layout):
        try:
            text = repr(description(dtype))
            if len(text.encode()) <= TEXT_BYTES_MAX and _same(dtype_of(text), dtype):
                return text
        except ValueError:
            continue
    return None


def dtype_of(text: str) -> np.dtype[Any]:
    """Decode a dtype. Raise ValueError for invalid text, or ImportError for a missing module."""
    try:
        found = _build_dtype(parse_literal(text))
        if found.hasobject:  # its elements would be addresses
            raise ValueError(f"dtype {text!r} contains Python objects, which cannot be shared")
        return found
    except (RecursionError, MemoryError):  # Python's parser raises both for deep nesting
        raise ValueError(f"{text[:80]!r} is not a valid dtype: it is nested too deeply") from None
    except (SyntaxError, TypeError, AttributeError, LookupError, OverflowError) as error:
        raise ValueError(f"{text!r} is not a valid dtype: {error}") from None


def key_of(dtype: np.dtype[Any]) -> Any:
    """Return a cache key for the dtype's encoding, or None if no fast comparison exists.

    Identity is not a valid key, because the fields of a structure can be renamed in place.
    """
    fields = (dtype.fields or {}).values()
    if dtype.metadata or any(
        field[0].names or field[0].subdtype or field[0].metadata for field in fields
    ):
        return None
    return dtype.type, dtype.names, tuple(fields), dtype.itemsize, dtype.isalignedstruct


def _has_metadata(dtype: np.dtype[Any]) -> bool:
    fields = (dtype.fields or {}).values()
    return bool(dtype.metadata) or any(_has_metadata(field[0].base) for field in fields)


def _as_numpy(dtype: np.dtype[Any]) -> Any:
    if dtype.isbuiltin == 2 and dtype.type.__module__ == REGISTERED:
        return f"{REGISTERED}.{dtype.type.__name__}"
    return dtype.str if dtype.names is None else dtype.descr


def _as_layout(dtype: np.dtype[Any]) -> Any:
    if dtype.names is None:
        return _as_numpy(dtype)
    fields: Any = dtype.fields
    layout = [fields[name] for name in dtype.names]
    return {
        "names": list(dtype.names),
        "formats": [(_as_layout(field[0].base), field[0].shape) for field in layout],
        "offsets": [field[1] for field in layout],
        "titles": [field[2] if len(field) > 2 else None for field in layout],
        "itemsize": dtype.itemsize,
        "align": dtype.isalignedstruct,
    }


def _build_dtype(description: Any) -> np.dtype[Any]:
    import numpy as np

    found: np.dtype[Any]
    if isinstance(description, dict):
        formats = [(_build_dtype(base), shape) for base, shape in description["formats"]]
        layout: Any = {**description, "formats": formats}
        found = np.dtype(layout, align=bool(layout.pop("align", False)))
    elif isinstance(description, str) and description.startswith(f"{REGISTERED}."):
        kind = getattr(import_module(REGISTERED), description.removeprefix(f"{REGISTERED}."))
        if not issubclass(kind, np.generic):
            raise TypeError(f"{description} is not a supported element type")
        found = np.dtype(kind)
    else:
        found = np.lib.format.descr_to_dtype(description)
    return found


def _same(found: np.dtype[Any], dtype: np.dtype[Any]) -> bool:
    """Compare two dtypes, including the properties that numpy's equality ignores."""
    return (
        found == dtype
        and found.type is dtype.type
        and found.isalignedstruct == dtype.isalignedstruct
        and repr(found) == repr(dtype)
        and found.metadata == dtype.metadata
    )
