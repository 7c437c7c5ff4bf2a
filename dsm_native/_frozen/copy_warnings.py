"""Warns of objects that `freeze` or `view` does not share. The remedy depends on the cause."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from dsm_native._base.log import warn
from dsm_native._frozen.attributes import measure_containers
from dsm_native._frozen.copies import Sizes
from dsm_native._frozen.objects import MODEL_REMEDY
from dsm_native._frozen.plain import PlainValues

_DATA_REMEDY = (
    "store data in arrays whose dtype is not object, or in large dicts, lists or sets without "
    "mutable instances"
)
_SEARCHES_MAX = 4  # for objects of one type and a similar size, which a loop may freeze

_searches: dict[tuple[type, int], list[bool]] = {}


def _is_shared_by_attributes(value: Any, sizes: Sizes) -> bool:
    """Return whether `attributes=True` would leave too little private for a warning."""
    if Sizes(sizes.shared + sizes.pickled, 0, sizes.copied).is_mostly_private():
        return False
    results = _searches.setdefault((type(value), sizes.total.bit_length()), [])
    if len(results) < _SEARCHES_MAX:
        try:
            gain = min(measure_containers(value), sizes.pickled)
        except Exception:  # only the text of a warning depends on it
            gain = 0
        improved = Sizes(sizes.shared + gain, sizes.pickled - gain, sizes.copied)
        results.append(not improved.is_mostly_private())
    return results[-1]


def _choose_remedy(value: Any, sizes: Sizes, with_attributes: str | None) -> str:
    if isinstance(value, str | bytes | bytearray):
        return "store its bytes as a numpy array"
    if with_attributes and _is_shared_by_attributes(value, sizes):
        return with_attributes
    return MODEL_REMEDY if sizes.copied > sizes.pickled else f"{MODEL_REMEDY}; {_DATA_REMEDY}"


def _warn_of_sizes(call: str, value: Any, sizes: Sizes, copier: str, remedy: str) -> None:
    warn(
        "%s shares only %.1f of the %.1f MB of this %s, and each %s copies the rest; %s",
        call, sizes.shared / 1e6, sizes.total / 1e6, type(value).__name__, copier, remedy,
        once=("mostly private", call, type(value), remedy),
    )  # fmt: skip


def warn_of_frozen(value: Any, sizes: Sizes, has_attributes: bool) -> None:
    """Report a result of `freeze` that is mostly private."""
    option = None if has_attributes else "pass attributes=True to share its dicts, lists and sets"
    call = "freeze() with attributes" if has_attributes else "freeze()"
    _warn_of_sizes(call, value, sizes, "process", _choose_remedy(value, sizes, option))


def warn_of_pickling(value: Any, sizes: Sizes) -> None:
    """Report a result of `freeze` whose pickling methods copy its shared arrays."""
    remedy = (
        "pickling the object copies its arrays, so create it before the workers fork, or call "
        "open_frozen() in each worker"
    )
    _warn_of_sizes("freeze()", value, sizes, "task or spawned worker", remedy)


def warn_of_view(value: Any, sizes: Sizes) -> None:
    """Report a result of `view` that is mostly private."""
    option = "store dsm_native.freeze(value, attributes=True) to share its dicts, lists and sets"
    _warn_of_sizes("view()", value, sizes, "call", _choose_remedy(value, sizes, option))


def warn_of_item(value: Any, sizes: Sizes, is_streamed: bool) -> None:
    """Report a large instance that each read of its frozen container copies."""
    # A stream refuses the option, and an immutable record would stay in its container.
    has_option = not is_streamed and not PlainValues().includes(value)
    option = "pass attributes=True, which creates it once and shares its large containers"
    warn(
        "freeze() cannot share a large %s, so each read of it creates a private copy; %s",
        type(value).__name__, _choose_remedy(value, sizes, option if has_option else None),
        once=("decoded", type(value)),
    )  # fmt: skip


def warn_of_whole_model(holder: str, names: Iterable[tuple[str, str]]) -> None:
    """Report a model of transformers among the globals of a pickle.

    Its constructor registers the outputs of its class in the process, and unpickling skips that.
    """
    base = getattr(sys.modules["transformers.modeling_utils"], "PreTrainedModel", ())
    for module, name in sorted(names):
        kind = getattr(sys.modules.get(module), name, None)
        if isinstance(kind, type) and issubclass(kind, base):
            warn(
                "%s holds a whole %s, which can return other outputs in a process that only "
                "unpickles it, such as no hidden states; call from_pretrained() in each process, "
                "or store model.state_dict() and pass it to load_state_dict(weights, assign=True)",
                holder, name, once=("whole model", holder, kind),
            )  # fmt: skip
            return
