"""Chooses how the callable of a job is sent, and whether a map can have small chunks.

A named function stays in each request. Any other callable may become a template. The modules for
that are imported on first use, so that a plain pool starts fast. Any thread may call these methods.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from types import BuiltinFunctionType, FunctionType

from dsm_native._base.threads import importing
from dsm_native._native.mp.call_queue import Sighting, find_repeated, list_unchecked
from dsm_native._native.values.messages import is_customized
from dsm_native.exceptions import UsageError
from dsm_native.mp._script import WorkerScript

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from dsm_native.mp._by_value import Bindings
    from dsm_native.mp._pieces import PieceStore
    from dsm_native.mp._reducers import Reducer
    from dsm_native.mp._templates import Template

COMMON_SHARE = 3  # each chunk unpickles a template, so this part of the items must use its objects
ARRAY_SHARE = 16  # likewise for a large array, which costs no time unless it is read
SMALL_BYTES = 4 << 10  # of an object that many small chunks may repeat
SMALL_STREAM_BYTES = 32 << 10  # of a template that many small chunks may unpickle
SAMPLE_ITEMS = 64
# What the items of a chunk have in common: state or a large pickle, only arrays, or only constants.
STATEFUL, SHARES_ARRAYS, INDEPENDENT = range(3)
_VIEWS: tuple[type, ...] = type({}.keys()), type({}.values()), type({}.items())
_SCALARS = frozenset({int, float, str, bytes, bool, type(None)})
_COLLECTIONS = set, frozenset, dict, deque, *_VIEWS


class Preparer:
    """Prepares the callables of one pool.

    Args:
        method: The start method of the workers.
        initializer: The pool's initializer, or None.
    """

    def __init__(self, method: str, initializer: Callable[..., object] | None) -> None:
        self.script, self._initializer = WorkerScript(method), initializer
        self._files: PieceStore | None = None
        self._held: Any = None  # what the initializer's latest pickle refers to
        self._latest: tuple[Bindings, Template] | None = None  # a loop may submit it again

    @property
    def bytes_written(self) -> int:
        """The size of all files of templates so far."""
        return self._files.bytes_written if self._files else 0

    def close(self) -> None:
        """Free the files of all templates."""
        self._latest = None
        if self._files:
            self._files.close()

    def wrap_initializer(self) -> Callable[..., object] | None:
        """Return the callable that each worker must run in place of the initializer."""
        if self._initializer is None:
            return None
        with importing:
            from dsm_native.mp._initializers import Initializer

        return Initializer(self._initializer, self._reduce_initializer)

    def _reduce_initializer(self, function: Any) -> Any:
        unchecked = list_unchecked(self.script.named, function) or ()
        if is_customized() or not any(map(self.script.lacks, unchecked)):
            return None
        with importing:
            from dsm_native.mp import _reducers as reducers
            from dsm_native.mp import _templates as templates

        reduction, self._held = templates.dump_initializer(function, reducers.Reducer(self.script))
        return reduction

    def prepare_call(self, function: Any, args: Any, kwargs: Any) -> Any:
        """Return the function for the request of a single call."""
        if (unchecked := list_unchecked(self.script.named, function, args, kwargs)) is None:
            return function
        missing = [one for one in unchecked if self.script.lacks(one)]
        if not (missing or self._may_pass_new_definition(args, kwargs)) or is_customized():
            return function
        passed = [one for one in missing if one is not function]
        if not passed and (template := self._find_latest(function)):
            return template
        template = self._seal(self._create_template(function, passed, (args, kwargs)))
        template.bind(args, kwargs)
        if template.is_reusable():
            assert template.reducer.submission is not None
            self._latest = template.reducer.submission.list_bindings(function), template
        return template

    def _find_latest(self, function: Any) -> Template | None:
        """Return the template of an earlier call, if a new one would be equal."""
        if (latest := self._latest) is None or not latest[0].match(function):
            return None
        template = latest[1]
        return template if template.reduces_items or not self.script.has_new_definition() else None

    def _may_pass_new_definition(self, args: Any, kwargs: Any) -> bool:
        is_plain = not kwargs and type(args) is tuple and _SCALARS.issuperset(map(type, args))
        return not is_plain and self.script.lacks_part((args, kwargs))

    def dump_refused(self, request: tuple[Any, ...]) -> Any:
        """Encode a request in which standard pickle has found an object without a name."""
        template = self._seal(self._create_template(request[1], [], request[2:]))
        return template.dump(request)

    def prepare_map(
        self,
        function: Any,
        items: Any,
        repeated: list[Any],
        iterables: Any = None,
        *,
        raises: bool = False,
    ) -> Any:
        """Return the function for the requests of a map.

        Args:
            function: The map's callable.
            items: Its input, or None if that may change an object after it has yielded it.
            repeated: The objects that its items repeat.
            iterables: Its inputs, if `items` is not the only one.
            raises: Whether to raise any error of pickling, instead of leaving it to the calls.
        """
        is_lazy, is_changed = items is None, self.script.lacks_part(items)
        if not (repeated or is_changed) and self._is_named(function) or is_customized():
            return function
        reducer, iterables = self._create_reducer(), iterables or [items]
        try:
            template = self._create_template(
                function, repeated, () if is_lazy else iterables, reducer
            )
        except Exception as error:
            if raises or reducer.submission or isinstance(error, UsageError):
                raise
            if self._can_pickle(function, repeated):  # the error came from a signal handler
                raise
            return function
        if reducer.submission:
            reducer.submission.refuse_generators(function, iterables)
        is_needed = is_changed or reducer.submission or template.is_large or template.is_single_use
        if is_needed or not (is_lazy or _is_cheap(template)):
            return self._seal(template, is_lazy=is_lazy and not repeated)
        return function

    def plan_map(self, function: Any, items: Any, *, raises: bool) -> tuple[Any, Callable[[], int]]:
        """Return the function for a map's requests, and a function that classifies its chunks.

        A task could notice small chunks if it changed an object that the items of a chunk share.
        They also cost time if each repeats a large pickle.
        """
        sample = _take_sample(items)
        count, sightings = find_repeated(sample or ())
        is_plain = not sightings and sample is not None and self._is_named(function)
        if is_plain and not (sample and self.script.lacks_part(items)):
            return function, lambda: INDEPENDENT
        common = [one.value for one in sightings if _is_common(one, count)]
        prepared = self.prepare_map(
            function, None if sample is None else items, common, raises=raises
        )

        def classify() -> int:
            if sample is None or (prepared is function and is_customized() and sightings):
                return STATEFUL
            rare = [one for one in sightings if not _is_common(one, count)]
            if any(_is_large(one.value) for one in rare):
                return STATEFUL
            own = [one.value for one in rare if not one.is_internal]
            return _classify_chunks(prepared, [function, *common], own)

        return prepared, classify

    def find_common(self, items: Any) -> list[Any]:
        """Return the objects that most of the items have."""
        count, sightings = find_repeated(items)
        return [one.value for one in sightings if _is_common(one, count)]

    def _is_named(self, function: Any) -> bool:
        if (kind := type(function)) is FunctionType:
            return function in self.script.named or not self.script.lacks(function)
        if kind is BuiltinFunctionType:  # which may be a method of a large object
            return function.__self__ is None or type(function.__self__) is type(sys)
        if kind is partial:  # with short constants, it is as cheap and as fixed as a name
            parts = *function.args, *function.keywords.values(), *vars(function).values()
            return all(map(_is_short_constant, parts)) and self._is_named(function.func)
        return kind is type and not self.script.lacks(function)

    def _create_reducer(self) -> Reducer:
        with importing:
            from dsm_native.mp._reducers import Reducer

        return Reducer(self.script, self._initializer)

    def _create_template(
        self, function: Any, repeated: list[Any], inputs: Any = (), reducer: Any = None
    ) -> Template:
        with importing:
            from dsm_native.mp._pieces import PieceStore
            from dsm_native.mp._templates import Template

        self._files = self._files or PieceStore()
        return Template(function, repeated, reducer or self._create_reducer(), inputs)

    def _can_pickle(self, function: Any, repeated: list[Any]) -> bool:
        try:
            return bool(self._create_template(function, repeated))
        except Exception:
            return False

    def _seal(self, template: Template, *, is_lazy: bool = False) -> Template:
        assert self._files is not None
        script, has_sent = self.script, template.reducer.submission
        reduces_items = script.has_new_definition() if has_sent else script.is_changed_notebook()
        return template.seal(self._files, is_lazy=is_lazy, reduces_items=reduces_items)


def _take_sample(items: Any) -> Any:
    """Return a list or tuple with items of an input, or None if only the map may iterate it."""
    kind = type(items)
    if kind is list or kind is tuple:
        return items
    if kind in (range, str, bytes):
        return ()
    if kind in _COLLECTIONS or str(kind.__module__).partition(".")[0] in ("numpy", "pandas"):
        if isinstance(items, Iterator):  # such as `array.flat`, which a sample would consume
            return None
        return () if _is_numeric_array(items) else list(islice(items, SAMPLE_ITEMS))
    return None


def _is_short_constant(value: Any) -> bool:
    return type(value) in _SCALARS and sys.getsizeof(value) < SMALL_BYTES


def _is_numeric_array(value: Any) -> bool:
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
    return type(value) is ndarray and not value.dtype.hasobject


def _is_common(sighting: Sighting, sampled: int) -> bool:
    is_large_array = _is_numeric_array(sighting.value) and sighting.value.nbytes > SMALL_BYTES
    share = ARRAY_SHARE if is_large_array else COMMON_SHARE
    return sighting.is_pickled and sighting.count * share >= sampled


def _is_cheap(template: Template) -> bool:
    """Return whether a template is short, and its pickling runs no code of the program."""
    packages = {str(kind.__module__).partition(".")[0] for kind in template.list_types()}
    is_standard = packages - {"numpy", "dsm_native"} <= sys.stdlib_module_names
    return is_standard and template.stream_bytes < SMALL_STREAM_BYTES


def _classify_chunks(prepared: Any, included: list[Any], rare: list[Any]) -> int:
    with importing:
        from dsm_native._tasks.shipping.sharing import is_mutable
        from dsm_native.mp._templates import Template

    if isinstance(prepared, Template):
        is_slow = prepared.stream_bytes > SMALL_STREAM_BYTES or prepared.is_single_use
        if is_slow or prepared.assigns_globals:
            return STATEFUL
        included = [*included, *prepared.carried]
    if not is_mutable(shared := (*included, *rare)):
        return INDEPENDENT
    return STATEFUL if is_mutable(shared, _is_numeric_array) else SHARES_ARRAYS


def _is_large(value: Any) -> bool:
    """Return whether an object without mutable state may be large."""
    if _is_numeric_array(value):
        return bool(value.nbytes > SMALL_BYTES)
    if (pandas := sys.modules.get("pandas")) and str(type(value).__module__).startswith("pandas"):
        value = value.categories if type(value) is pandas.CategoricalDtype else value
        is_column = isinstance(value, pandas.Index | pandas.api.extensions.ExtensionArray)
        return is_column and bool(value.nbytes > SMALL_BYTES)
    return type(value) in (str, bytes, tuple, frozenset) and sys.getsizeof(value) > SMALL_BYTES
