"""Refuses the files whose copies would lose data. cloudpickle copies a text file into memory."""

from __future__ import annotations

import contextlib
import io
import pickle
import sys
from typing import Any

from dsm_native._stored import stably_named


@stably_named
def _receive_copy(copy: io.StringIO) -> io.StringIO:
    """Return the copy of a writable file. Tasks that earlier releases have saved name this."""
    return copy


def refuse_writable_file(value: Any) -> None:
    """Raise PicklingError for an open text file that a call could write to."""
    if type(value) is io.TextIOWrapper and value is not sys.stdout and value is not sys.stderr:
        with contextlib.suppress(ValueError):  # cloudpickle refuses a closed one
            if value.writable():
                raise pickle.PicklingError(
                    f"cannot pickle the file {getattr(value, 'name', '')!r}, because it is open "
                    "for writing and the writes to a copy would be lost; open it read-only, or in "
                    "the process that writes"
                )


def refuse_temporary_file(value: Any) -> None:
    """Raise TypeError for a `NamedTemporaryFile`, and for its part that deletes the file."""
    if type(value).__name__ in ("_TemporaryFileWrapper", "_TemporaryFileCloser"):
        raise TypeError(
            "cannot pickle a NamedTemporaryFile, because its copy would delete the file; "
            "pass its name"
        )
