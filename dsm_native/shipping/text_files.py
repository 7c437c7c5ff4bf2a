"""Reports the in-memory copy that cloudpickle makes of a text file, if writes could be lost.

The receiver warns on arrival. At a write, the log itself could lead to that copy.
"""

from __future__ import annotations

import io
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

from dsm_native._base.log import warn


def _receive_copy(copy: io.StringIO) -> io.StringIO:
    warn(
        "this process has received an in-memory copy of the open file %r, and if it uses the copy, "
        "writes do not reach the file; open it read-only, or in the process that writes",
        copy.name,
        once=("copy of a file", copy.name),
    )
    return copy


def _reduce_text_file(file: io.TextIOWrapper) -> Any:
    restore, arguments = cloudpickle.Pickler.dispatch_table[io.TextIOWrapper](file)
    is_risky = type(arguments[0]) is io.StringIO and file.writable()
    return _receive_copy if is_risky else restore, arguments


def refuse_temporary_file(value: Any) -> None:
    """Raise TypeError for the part of a `NamedTemporaryFile` that deletes it when it is freed."""
    if type(value).__name__ == "_TemporaryFileCloser":
        raise TypeError(
            "cannot pickle a NamedTemporaryFile, because its copy would delete the file; "
            "pass its name"
        )


REDUCERS: dict[type, Any] = {io.TextIOWrapper: _reduce_text_file}
