"""The decorator of batched methods, and the conversion between their calls and their lists.

The decorator only marks the function, so the module of a model imports nothing else for it.
"""

from __future__ import annotations

import array
import inspect
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from dsm_native._base.validation import check_count
from dsm_native._native.parsing import Count
from dsm_native.exceptions import UsageError

Method = TypeVar("Method")

MARK = "_dsm_batch_size"
SIZE_MAX = 1 << 20
_OF_ARRAYS = "__array__", "__array_interface__", "__dlpack__", "shape"
_VARIADIC = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD


def batched(max_size: Count) -> Callable[[Method], Method]:
    """Decorate a method of an actor, so that it serves several calls at once.

    Callers pass one value for each parameter. The method gets a list for each parameter, from its
    waiting calls in all processes, and returns a list or an array with as many results. It never
    waits for more calls. The calls of each process stay in order.

    An exception fails all calls of its batch, and an exception among the results fails only its own
    call. A kill loses the running batch. A direct call of the method, as on `self`, takes lists.

    Args:
        max_size: The most calls in one batch.

    Returns:
        The decorator.

    Raises:
        UsageError: If `max_size` is no positive integer, or the method takes `*args` or `**kwargs`.
    """
    if callable(max_size):
        raise UsageError("cannot use batched without a size; write @batched(max_size)")
    size = check_count("max_size", max_size, 1, SIZE_MAX)

    def mark(method: Method) -> Method:
        function = getattr(method, "__func__", method)  # of a class method or a static method
        if not inspect.isfunction(function):
            raise UsageError(f"cannot batch {method!r}: it is no function; decorate a method")
        if any(one.kind in _VARIADIC for one in inspect.signature(function).parameters.values()):
            raise UsageError(
                f"cannot batch {function.__qualname__}(): it takes *args or **kwargs; name each "
                "parameter"
            )
        setattr(function, MARK, size)
        return method

    return mark


def get_max_size(method: Any) -> int:
    """Return the size of a method's batches, or 0 if it is not batched."""
    size = getattr(getattr(method, "__func__", method), MARK, 0)  # an object may answer any name
    return size if type(size) is int else 0


class Parameters:
    """The parameters of one batched method."""

    def __init__(self, method: Any) -> None:
        self._title = f"{method.__qualname__}()"
        self._signature = inspect.signature(method)
        parameters = self._signature.parameters.values()
        self._keywords = [one.name for one in parameters if one.kind == one.KEYWORD_ONLY]
        self._positions = len(parameters) - len(self._keywords)
        if not parameters:
            raise UsageError(
                f"cannot call {self._title}: a batched method needs a parameter, whose list has an "
                "item for each call; add one, or remove the decorator"
            )

    def bind(self, args: Any, kwargs: dict[str, Any]) -> Iterable[Any]:
        """Return the value of each parameter in one call, or raise TypeError."""
        if len(args) == self._positions and not kwargs and not self._keywords:
            return args  # type: ignore[no-any-return]
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"cannot call {self._title}: {error}") from None
        bound.apply_defaults()
        return bound.arguments.values()

    def call(self, method: Any, rows: list[Iterable[Any]]) -> Any:
        """Call the method with a list for each parameter."""
        lists = [*map(list, zip(*rows, strict=True))]
        keywords = dict(zip(self._keywords, lists[self._positions :], strict=True))
        return method(*lists[: self._positions], **keywords)

    def split(self, results: Any, count: int) -> list[Any]:
        """Return the result of each call, or raise UsageError."""
        if (kind := type(results)) is list and len(results) == count:
            return results  # type: ignore[no-any-return]
        # A table would yield its columns. The items of a tuple or a generator may be several
        # outputs or steps, each with a part for every call.
        is_table = hasattr(kind, "keys") or hasattr(kind, "columns")
        is_array = isinstance(results, array.array) or any(hasattr(kind, one) for one in _OF_ARRAYS)
        dimensions = getattr(results, "ndim", None)
        if isinstance(results, tuple | str | bytes) or not (
            isinstance(results, list)
            or (is_array and dimensions != 0 and (not is_table or dimensions == 1))
        ):
            found = f"an object of type {kind.__name__}"
        elif len(items := list(results)) != count:
            found = f"{len(items)} results"
        else:
            return items
        raise UsageError(
            f"the batched method {self._title} returned {found} for {count} calls; return a list "
            "or an array with one result for each call"
        )
