"""Reducers for the annotations and lazy imports that Python 3.14 and 3.15 evaluate on first use.

cloudpickle evaluates a function's annotations and fails if one is undefined. It drops those of a
class. Here, both are pickled by value.

Safe from any thread.
"""

from __future__ import annotations

import sys
import types
import typing
from collections.abc import Callable
from typing import Any

from dsm_native._stored import stably_named


def _reduce_lazy_import(value: Any) -> Any:
    return _return_argument, (value.resolve(),)


@stably_named
def _return_argument(value: Any) -> Any:
    return value


def _reduce_forward_ref(value: Any) -> Any:  # its own state includes all globals of its module
    text = getattr(value, "__resolved_str__", value.__forward_arg__)
    return _create_forward_ref, (text, value.__forward_module__, value.__forward_is_class__)


@stably_named
def _create_forward_ref(text: str, module: str | None, is_class: bool) -> Any:
    return typing.ForwardRef(text, module=module, is_class=is_class)


REDUCERS: dict[type, Callable[[Any], Any]] = {}
if sys.version_info >= (3, 14):
    REDUCERS[typing.ForwardRef] = _reduce_forward_ref
if sys.version_info >= (3, 15):
    REDUCERS[types.LazyImportType] = _reduce_lazy_import


def reduce_with_annotations(reduce: Callable[[Any], Any], value: Any) -> Any:
    """Return `reduce(value)` with the annotations of a function or class, even undefined ones."""
    try:
        reduction = reduce(value)
    except Exception:
        if getattr(value, "__annotate__", None) is None or type(value) is not types.FunctionType:
            raise
        return reduce(_copy_with_evaluated_annotations(value))
    is_class_by_value = isinstance(value, type) and type(reduction) is tuple and len(reduction) == 6
    if is_class_by_value and vars(value).get("__annotate_func__"):
        attributes = reduction[2][0]
        attributes["__annotations__"] = _evaluate_annotations(value)
        attributes.pop("__annotations_cache__", None)  # only later pickles would have it
    return reduction


def _evaluate_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations, with a forward reference for each undefined name."""
    library = __import__("annotationlib")
    try:
        return dict(library.get_annotations(owner, format=library.Format.FORWARDREF))
    except Exception:  # an annotation is not a valid expression at run time
        return dict(library.get_annotations(owner, format=library.Format.STRING))


def _copy_with_evaluated_annotations(function: types.FunctionType) -> types.FunctionType:
    copy = types.FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
    )
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    copy.__annotations__ = _evaluate_annotations(function)
    return copy
