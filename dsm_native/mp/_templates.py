"""Templates: a callable, and the objects that the items repeat, pickled once for many calls.

Each call unpickles its own copy. The globals and cached functions of a callable by value are in a
second pickle, which a worker retains until they change (_scopes.py). Two pickles share no object,
so a template has only one if those globals have a mutable object in common with the callable or the
items. The worker then retains only the caches.

An object that is in both the callable and an item stays one, as in the standard pool. The items'
pickle therefore continues that of the template. A lazy input may have changed such an object since,
so its call gets a new template.

A call's message is a short head and further buffers. Any thread may create calls from a template.
"""

from __future__ import annotations

import gc
import os
import pickle
import sys
from contextlib import suppress
from functools import cache
from itertools import count, islice
from types import CellType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from dsm_native._native.mp.call_queue import (
    CALL,
    TEMPLATE,
    BaseTemplate,
    decode,
    dump_call,
    is_definition,
    is_single_use,
)
from dsm_native._native.values.messages import load_parts
from dsm_native._tasks.shipping.sharing import is_mutable, list_captured, list_within
from dsm_native.mp._initializers import Initializer
from dsm_native.mp._pieces import Piece, PieceStore, read_file
from dsm_native.mp._reducers import (
    OWN,
    RETAINED,
    Part,
    Reducer,
    dump_parts,
    retry_without_unsendable,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dsm_native.mp._scopes import Receipt

LARGE_BYTES = 128 << 10  # a smaller template is copied into each call
HEAD_STREAM_BYTES = 4 << 10  # a shorter stream is in the head of each call
_ATOMS = frozenset({int, float, str, bytes, bool, type(None)})
_Encoded = tuple[Any, Any, int]  # the results of `dump_call`
_Sealed = tuple[bytes | Piece, Piece | None, int]  # a stream, its buffers, and how many are arrays
_serials = count()


def _is_of_numpy_or_pandas(value: Any) -> bool:
    return str(type(value).__module__).partition(".")[0] in ("numpy", "pandas")


def _is_fixed(value: Any) -> bool:
    """Return whether a global is a constant, a definition or an imported module."""
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value
    return type(value) in _ATOMS or is_definition(value)


def _list_buffers(part: Part) -> list[Any]:
    return [*part.message, *part.pickle_buffers]


class Template(BaseTemplate):
    """Stands for a callable in the requests of a job.

    Args:
        function: The callable.
        repeated: Objects within the items. The calls refer to them, and do not pickle them again.
        reducer: Reduces the definitions that the workers lack.
        inputs: The containers of the items or arguments that are known now.
        original: The template that this one replaces for a single call, if any.

    Attributes:
        stream_bytes: The size of all streams.
        is_large: Whether the template is worth files.
        is_single_use: Whether the pickle names a descriptor, so that each call needs a new one.
        reduces_items: The argument of `seal`.
        is_constant: Whether the sealed callable is a function whose copies are interchangeable.
    """

    def __init__(
        self,
        function: Any,
        repeated: list[Any],
        reducer: Reducer,
        inputs: Any = (),
        original: Template | None = None,
    ) -> None:
        self.function, self._repeated, self.reducer = function, repeated, reducer
        self._definitions: list[Any] = []  # of the retained pickle
        self._retained_memo: Any = None
        if original is None:
            retained, fresh = retry_without_unsendable(lambda: self._dump_apart(inputs), reducer)
        else:
            retained, fresh = [], self._dump_together(original)
        self._parts, self._retained_count = [*retained, *fresh], len(retained)
        self._memo, self._held = fresh[-1].memo, [part.held for part in self._parts]
        streams = [part.message[0] for part in self._parts]
        self.stream_bytes, self.is_single_use = (
            sum(map(len, streams)),
            any(map(is_single_use, streams)),
        )
        self._size = sum(len(one) for part in self._parts for one in _list_buffers(part))
        self.is_large = self._size >= LARGE_BYTES
        self._serial: int = original._serial if original else next(_serials)
        self._uses, self.reduces_items = iter([True]), False
        self._objects: dict[int, tuple[int, Any]] | None = None  # a readable copy of the memos
        self._bound: tuple[bool, _Encoded, bool] | None = None

    @property
    def carried(self) -> list[Any]:
        """The globals of the callable's functions by value."""
        return [*found.carried.values()] if (found := self.reducer.submission) else []

    @property
    def assigns_globals(self) -> bool:
        """Whether one of those functions assigns a global that is not the initializer's."""
        return (found := self.reducer.submission) is not None and found.assigns_globals

    def _dump_apart(self, inputs: Any) -> tuple[list[Part], list[Part]]:
        """Return the parts of the retained pickle, if there can be one, and those of the other."""
        reducer = self.reducer.copy(RETAINED, None, True)
        fresh = dump_parts(
            (self.function, self._repeated), reducer, [self.function, *self._repeated]
        )
        if (first := reducer.pickler) is None or not first.retained:
            self._site, self._picklers = None, [first]
            return [], fresh
        self._site = _identify_site(first.retained)
        second = (reducer := self.reducer.copy(RETAINED)).start()
        contents = [*first.held_back.values()]
        variables = [*first.retained, *(one for _, values in contents for one in values.values())]
        retained = dump_parts((contents, first.retained, second.by_value), reducer, variables, True)
        self._picklers, self._definitions = [first, second], [*first.retained, *second.by_value]
        if self._are_entangled(retained[-1].memo, fresh[-1].memo, inputs):
            return [], self._dump_together(self)
        self._retained_memo = retained[-1].memo
        return retained, fresh

    def _dump_together(self, original: Template) -> list[Part]:
        reducer = self.reducer.copy(RETAINED)
        callables = [self.function, *self._repeated] if original is self else []
        parts = dump_parts((self.function, self._repeated), reducer, callables)
        self._site, self._picklers, self._definitions = original._site, [reducer.pickler], []
        return parts

    def _retains_state(self) -> bool:
        """Return whether the retained pickle may have a mutable object, as any class may."""
        has_class = any(isinstance(one, type) for one in self._definitions)
        return has_class or is_mutable((*self.carried, *self._definitions))

    def _are_entangled(self, retained_memo: Any, memo: Any, inputs: Any) -> bool:
        """Return whether the retained pickle has a mutable object of the callable or the items."""
        if not self._retains_state():
            return False
        others = {*map(id, list_within(inputs, object))} - {id(inputs), *map(id, inputs)}
        if not (others or is_mutable((self.function, *self._repeated))):
            return False
        objects = retained_memo.copy()
        shared = [objects[key][1] for key in objects.keys() & others.union(memo.copy())]
        # Two copies of a function are alike, unless it has state. That includes an assigned cell.
        functions = [one for each in self._picklers if each for one in each.by_value]
        functions = [one for one in functions if type(one) is FunctionType]
        own = {id(one) for one in gc.get_referents(*functions) if type(one) in (dict, tuple)}
        assigned = {id(one) for function in functions for one in list_captured(function)}
        return any(
            id(one) in assigned if type(one) is CellType else is_mutable(one)
            for one in shared
            if not is_definition(one) and id(one) not in own
        )

    def list_types(self) -> set[type]:
        """Return the types of the objects in the pickle."""
        return {type(value) for _, value in self._memo.copy().values()}

    def seal(self, store: PieceStore, *, is_lazy: bool, reduces_items: bool) -> Template:
        """Copy the buffers, which still belong to the program's objects, and return the template.

        Args:
            store: Stores the buffers.
            is_lazy: Whether the template's objects may change before an item refers to them.
            reduces_items: Whether the items may have definitions that the workers lack by name.
        """
        self._store, self._is_lazy, self.reduces_items = store, is_lazy, reduces_items
        if not (is_lazy and self._retains_state()):
            self._retained_memo = None
        if is_lazy and not self._has_state():
            self._memo = None
        self._sealed = [self._seal_part(part) for part in self._parts]
        self._traits = None if self._site is None else self._list_traits()
        self.is_constant = self._is_constant()
        self._held += [one.shared for one in self._picklers if one]
        self._parts, self._picklers = [], []
        return self

    def _list_traits(self) -> tuple[Any, ...]:
        """Return the fields of `scopes.Traits`."""
        held = [one for part in self._parts[: self._retained_count] for one in part.held or ()]
        shared_bytes = sum(getattr(one, "length", 0) for one in held)  # those of the extents
        version = self._compute_version()
        return version, self._size, shared_bytes, self.assigns_globals, self.is_single_use

    def _is_constant(self) -> bool:
        if not self._retained_count or self._repeated or type(self.function) is not FunctionType:
            return False
        return _ATOMS.issuperset(map(type, list_captured(self.function)))

    def is_reusable(self) -> bool:
        """Return whether the sealed template is small, and has only one function and constants."""
        is_alone = self.is_constant and len(self._definitions) == 1 and not self.is_large
        return is_alone and all(map(_is_fixed, self.carried))

    def _seal_part(self, part: Part) -> _Sealed:
        stream, *buffers = _list_buffers(part)
        if len(stream) >= HEAD_STREAM_BYTES and not self.is_single_use:
            stream = self._store.store([stream], self.is_large)
        piece = self._store.store(buffers, self.is_large) if buffers else None
        return stream, piece, len(part.message) - 1

    def _compute_version(self) -> tuple[int, int]:
        """Return a value that changes when a worker must forget what it has retained."""
        if self.is_single_use:  # each pickle differs
            return os.getpid(), self._serial
        # A global that a task assigns may depend on the closure or on the arguments of a `partial`.
        end = None if self.assigns_globals else self._retained_count or None
        pieces = [one for part in self._sealed[:end] for one in part[:2]]
        return os.getpid(), hash((*(one.digest if type(one) is Piece else one for one in pieces),))

    def bind(self, args: Any, kwargs: Any) -> Template:
        """Prepare the template for a single call, and return it.

        The memo is several times the size of the stream, so a waiting call retains no large one.
        """
        if not self._has_state():
            self._memo = None
        elif self.stream_bytes >= HEAD_STREAM_BYTES and not self.is_single_use:
            with suppress(pickle.PicklingError, AttributeError, TypeError, RuntimeError):
                self._bound = self._dump_items((CALL, args, kwargs or None))
                self._memo = None  # after an error, `dump` raises it again as the call's outcome
        return self

    def dump(self, request: tuple[Any, ...]) -> _Encoded:
        """Return the results of `dump_call` for a request whose function is this template."""
        mode, _, args, kwargs = request
        is_used = self.is_single_use and not next(self._uses, False)
        if is_used or (self._is_lazy and self._overlaps(args)):
            template = Template(self.function, self._repeated, self.reducer, original=self)
            template.is_declined = self.is_declined
            template.is_large &= is_used  # unlike files, messages count as bytes sent ahead
            template.seal(self._store, is_lazy=False, reduces_items=self.reduces_items)
            return template.dump(request)
        items = self._bound or self._dump_items((mode, args, kwargs))
        is_continued, (message, held, held_bytes), is_by_value = items
        stream, *buffers = [message] if type(message) is bytes else message
        copied: list[Any] = []
        parts = [
            [one.describe(self.is_declined, copied) if type(one) is Piece else one for one in part]
            for part in self._sealed
        ]
        key = self._serial if self.is_constant and not is_continued else None
        scope = self._traits and (self._site, self._traits, self._retained_count, key)
        form = parts, len(copied), scope, is_continued, stream, is_by_value
        head = pickle.dumps((TEMPLATE, load_call, form, None))
        return [head, *copied, *buffers] if copied or buffers else head, (self, held), held_bytes

    def _has_state(self) -> bool:
        carried = () if self._retained_count else self.carried
        return bool(self._repeated) or is_mutable((self.function, *carried))

    def _overlaps(self, items: Any) -> bool:
        """Return whether a pickle has a mutable object that is also within the items.

        Objects of numpy and pandas do not count, because each row of a frame shares its index.
        """
        memos = [one for one in (self._memo, self._retained_memo) if one is not None]
        if not memos or not (parts := list_within(items, object)):
            return False
        if (objects := self._objects) is None:
            objects = self._objects = {
                key: one for memo in memos for key, one in memo.copy().items()
            }
        shared = [one for one in parts if id(one) in objects and type(one) is not tuple]
        return any(is_mutable(one, _is_of_numpy_or_pandas) for one in shared)

    def _dump_items(self, call: tuple[Any, ...]) -> tuple[bool, _Encoded, bool]:
        """Return if the pickle continues the template's, that pickle, and if any is by value."""
        _, args, kwargs = call
        has_keywords = kwargs and type(kwargs) is not int  # which is the chunk size of a bundle
        is_plain = not has_keywords and type(args) is tuple and _ATOMS.issuperset(map(type, args))
        memo, has_sent = None if self._is_lazy else self._memo, bool(self.reducer.submission)
        if is_plain or (memo is None and not self.reduces_items):
            with suppress(pickle.PicklingError, AttributeError):  # an item has no name
                return False, dump_call(call), has_sent
        elif not self.reduces_items:
            with suppress(pickle.PicklingError, AttributeError):
                part = Part(call, None, memo, has_items=True)
                return True, (part.message, part.held, part.held_bytes), has_sent
        reducer = self.reducer.detach(self._definitions)
        part = Part(call, reducer, memo, has_items=True)
        held = part.held, reducer.pickler and reducer.pickler.shared
        return memo is not None, (part.message, held, part.held_bytes), True


def _identify_site(definitions: list[Any]) -> int:
    """Return a number for the place of a callable in the source. A redefinition has the same."""
    names: list[Any] = []
    for one in definitions:
        if type(one) is not CodeType:
            names.append(one.__qualname__)
        else:
            names.append(hash(one) if one.co_name == "<lambda>" else one.co_qualname)
    return hash((*names,))


def dump_initializer(function: Any, reducer: Reducer) -> tuple[tuple[Any, ...], Any]:
    """Return the reduction that sends an initializer by value, and the objects to retain."""
    (part,) = retry_without_unsendable(lambda: dump_parts(function, reducer.copy(OWN), []), reducer)
    (stream, *arrays), others = part.message, part.pickle_buffers
    copies = [stream, *map(bytearray, arrays)], [*map(bytearray, others)]
    return (load_initializer, copies), (part.held, reducer)


# ---- in a worker ---------------------------------------------------------------------------------


def _read_piece(description: Any, copied: Iterator[Any]) -> list[Any] | None:
    if type(description) is tuple:
        return read_file(description)
    return [description] if type(description) is bytes else [*islice(copied, description or 0)]


def _read_parts(parts: list[Any], copied: Iterator[Any]) -> tuple[list[Any], list[Any]] | None:
    """Return the arguments of `load_parts`, or None if a file is out of reach."""
    messages, pickle_buffers = [], []
    for stream_piece, buffer_piece, array_count in parts:
        stream, buffers = _read_piece(stream_piece, copied), _read_piece(buffer_piece, copied)
        if stream is None or buffers is None:
            return None
        messages.append([*stream, *buffers[:array_count]])
        pickle_buffers += buffers[array_count:]
    return messages, pickle_buffers


@cache
def _import_scopes() -> Any:
    from dsm_native.mp import _scopes as scopes

    return scopes


def load_call(head: tuple[Any, ...], buffers: list[Any]) -> tuple[Any, Receipt | None]:
    """Return the request, or None if a file is out of reach, and its definitions by value."""
    parts, copied_count, scope_form, is_continued, item_stream, is_by_value = head
    copied, scope, receipt, retained, retained_count = iter(buffers), None, None, None, 0
    key, item_message = None, [item_stream, *buffers[copied_count:]]
    if is_by_value:
        scopes = _import_scopes()
    if scope_form is not None:
        site, traits, retained_count, key = scope_form
        scope = scopes.open_scope(site, traits)
        if key is not None and scope.constant[0] == key:
            (receipt := scopes.Receipt(scope)).enter()
            mode, args, kwargs = decode(item_message)
            return (mode, scope.constant[1], args, kwargs), receipt
        if retained_count and scope.definitions is None:
            if (retained := _read_parts(parts[:retained_count], copied)) is None:
                return None, None
        else:
            skipped = (one for part in parts[:retained_count] for one in part[:2])
            copied = islice(copied, sum(one for one in skipped if type(one) is int), None)
    if (fresh := _read_parts(parts[retained_count:], copied)) is None:
        return None, None
    if is_by_value:
        receipt = scopes.Receipt(scope)
        if retained is not None:
            receipt.scope.load(lambda: load_parts(*retained)[-1])
        receipt.enter()
    messages, pickle_buffers = fresh
    values = load_parts([*messages, item_message] if is_continued else messages, pickle_buffers)
    mode, args, kwargs = values.pop() if is_continued else decode(item_message)
    if scope is not None and key is not None:
        scope.constant = key, values[-1][0]
    return (mode, values[-1][0], args, kwargs), receipt


def load_initializer(message: list[Any], pickle_buffers: list[Any]) -> Initializer:
    """Return an initializer that was sent by value."""
    return Initializer(load_parts([message], pickle_buffers)[0])
