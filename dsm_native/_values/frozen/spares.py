"""Retains a frozen file for each of several environments that take turns at one path.

An *environment* is the hash of the modules of a build. A manifest lists those that have replaced
each other. Once one of them returns, the replaced file stays as a *spare*, so an upgrade leaves
none. A spare is checked like the file itself, so a kill or a failed link can only cost a build.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dsm_native._values.frozen.file_format import FrozenFile
from dsm_native._values.frozen.proofs import hash_fields, locate_beside
from dsm_native._values.frozen.source_modules import Module
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    from dsm_native._values.frozen.drafts import Draft

_ENVIRONMENTS_MAX = 8


def open_spares(location: str, path: str) -> Iterator[FrozenFile]:
    """Yield the readable spares of a file. Messages call each of them `path`."""
    for spare in _locate_spares(location):
        with suppress(OSError, DSMError):
            yield FrozenFile(spare, path)


def update_spares(
    location: str, draft: Draft, old: dict[str, Any] | None, modules: list[Module]
) -> list[int]:
    """Prepare to replace a file, and return the new `environments`.

    `old` is the file's manifest if only its modules have called for the build.
    """
    spares, current = _locate_spares(location), _identify(modules)
    known: list[int] = old["environments"][-_ENVIRONMENTS_MAX:] if old else []
    if old and current in known and (replaced := _identify(old["modules"])) in known:
        draft.remove_spare(spare := spares[known.index(replaced)])
        with suppress(OSError):
            os.link(os.path.realpath(location), spare)
        return known
    for spare in spares:
        draft.remove_spare(spare)
    return [*known, current][-_ENVIRONMENTS_MAX:]


def _identify(modules: list[Module]) -> int:
    return hash_fields(*(record[2] for _, _, record in modules))


def _locate_spares(location: str) -> list[str]:
    target = os.path.realpath(location)
    return [locate_beside(target, f".{index}.spare") for index in range(_ENVIRONMENTS_MAX)]
